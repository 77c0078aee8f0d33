"""Object lock, quotas, forms, keys of the client, notifications, shared copies, and the move from another server.

VAULT_VOLUMES has the hidden volumes of the bucket `vault`.
"""

import datetime
import hashlib
import http.server
import io
import json
import os
import random
import re
import threading

from common import ENDPOINTS, MIB, NODES, OwnBuckets, cli, client, follow, s3, send, try_cli

TOMORROW = datetime.datetime.now(datetime.timezone.utc).replace(microsecond=0) + datetime.timedelta(1)


def post(bucket, fields, data):
    parts = [f'name="{name}"\r\n\r\n{value}'.encode() for name, value in fields.items()]
    parts.append(b'name="file"; filename="b c.txt"\r\n\r\n' + data)
    body = b"".join(b"--limit\r\nContent-Disposition: form-data; " + part + b"\r\n" for part in parts) + b"--limit--\r\n"
    return follow("POST", f"/{bucket}", body, {"Content-Type": "multipart/form-data; boundary=limit"})


def page(entries):
    return f'<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><MaxKeys>9</MaxKeys>{entries}</ListBucketResult>'.encode()


def serve(case, answer):
    """Starts a server on loopback, and returns its URL. `answer` gets each request."""
    handler = type("Handler", (http.server.BaseHTTPRequestHandler,), {"do_GET": answer, "do_POST": answer, "log_message": lambda *_: None})
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    case.addCleanup(server.server_close)
    case.addCleanup(server.shutdown)
    return f"http://127.0.0.1:{server.server_port}"


class Features(OwnBuckets):
    def test_no_path_removes_a_locked_version(self):
        at = {"Bucket": "vault", "Key": "a"}
        lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}}
        self.refused("InvalidBucketState", s3.put_object_lock_configuration, Bucket="vault", ObjectLockConfiguration=lock)
        s3.put_bucket_versioning(Bucket="vault", VersioningConfiguration={"Status": "Enabled"})
        NODES[1].put_object_lock_configuration(Bucket="vault", ObjectLockConfiguration=lock)
        data = random.Random(1).randbytes(MIB)
        version = at | {"VersionId": s3.put_object(**at, Body=data)["VersionId"]}
        self.assertGreaterEqual(s3.head_object(**at)["ObjectLockRetainUntilDate"], TOMORROW)
        self.refused("AccessDenied", s3.delete_object, **version, BypassGovernanceRetention=True)
        objects = {"Objects": [{"Key": "a", "VersionId": version["VersionId"]}]}
        self.assertEqual(s3.delete_objects(Bucket="vault", Delete=objects)["Errors"][0]["Code"], "AccessDenied")
        self.refused("AccessDenied", s3.put_object_retention, **version, Retention={}, BypassGovernanceRetention=True)
        self.refused("InvalidBucketState", s3.put_bucket_versioning, Bucket="vault", VersioningConfiguration={"Status": "Suspended"})
        cli("object", "put", "vault/a", "-", input="newer")
        cli("object", "delete", "vault/a")
        self.refused("BucketNotEmpty", s3.delete_bucket, Bucket="vault")
        lines = ["bucket delete vault --yes", "bucket delete vault --lost --yes", "fs delete vault --force --yes",
                 "fs snapshot create vault@a", "fs snapshot rollback vault@a --force --yes"]
        for volume in os.environ["VAULT_VOLUMES"].split():
            lines += [f"volume delete {volume} --yes", f"snapshot create {volume}@a", f"volume rename {volume} taken"]
        cli("bucket", "accept-loss", "vault", "--yes")
        for line in lines:
            self.assertEqual(try_cli(*line.split()).returncode, 1, line)
        self.assertTrue(self.read(**version) == data)
        info = cli("bucket", "info", "vault")
        self.assertEqual([info[name] for name in ["object_count", "earlier_count", "earlier_bytes", "has_object_lock"]], [0, 2, MIB + 5, True])

    def test_quota(self):
        cli("bucket", "set", self.bucket, "--quota", "10MiB")
        upload = self.at | {"UploadId": s3.create_multipart_upload(**self.at)["UploadId"]}
        NODES[1].upload_part(**upload, PartNumber=1, Body=bytes(6 * MIB))
        self.assertEqual(cli("bucket", "info", self.bucket)["upload_bytes"], 6 * MIB)
        self.refused("QuotaExceeded", NODES[2].put_object, **self.at, Body=bytes(5 * MIB))
        self.assertEqual(send("PUT", self.path, headers={"Content-Length": 1 << 30}).outcome, (403, "QuotaExceeded"))
        s3.abort_multipart_upload(**upload)
        for node in NODES:
            node.put_object(**self.at, Body=bytes(10 * MIB))
        self.assertIsNone(cli("bucket", "set", self.bucket, "--quota", "off")["quota_bytes"])
        s3.copy_object(Bucket=self.bucket, Key="b", CopySource=self.at)

    def test_copies_share_their_data(self):
        """Together they are larger than the cluster."""
        data = random.Random(2).randbytes(20 * MIB)
        s3.upload_fileobj(io.BytesIO(data), **self.at)
        for number in range(40):
            NODES[number % 3].copy_object(Bucket=self.bucket, Key=str(number), CopySource=self.at)
        s3.delete_objects(Bucket=self.bucket, Delete={"Objects": [{"Key": str(key)} for key in ["a", *range(39)]]})
        self.assertTrue(self.read(Key="39") == data)

    def test_forms(self):
        s3.delete_public_access_block(Bucket=self.bucket)
        data = random.Random(3).randbytes(2 * MIB)
        for signature in ["s3v4", "s3"]:
            wishes = {"Content-Type": "text/plain", "success_action_status": "201"}
            conditions = [["content-length-range", 2, len(data)], *({name: value} for name, value in wishes.items())]
            fields = client(signature=signature).generate_presigned_post(self.bucket, "up/${filename}", wishes, conditions)["fields"]
            self.assertIn(b"<Key>up/b c.txt</Key>", post(self.bucket, fields, data).body)
            for change, body, outcome in [({}, data + b"1", (400, "EntityTooLarge")), ({}, b"1", (400, "EntityTooSmall")),
                                          ({"key": "a"}, b"12", (403, "AccessDenied")), ({"acl": "public-read"}, b"12", (403, "AccessDenied")),
                                          ({"policy": "e30="}, b"12", (403, "SignatureDoesNotMatch")),
                                          ({"x-ignore-a": "a" * 70_000}, b"12", (400, "MaxPostPreDataLengthExceededError")),
                                          ({"x-ignore-a": "a" * MIB}, b"12", (400, "MalformedPOSTRequest"))]:
                self.assertEqual(post(self.bucket, fields | change, body).outcome, outcome)
            self.assertEqual(s3.head_object(Bucket=self.bucket, Key="up/b c.txt")["ContentType"], "text/plain")
            self.assertTrue(self.read(Key="up/b c.txt") == data)
        self.assertEqual(post(self.bucket, {"key": "a"}, b"12").outcome, (403, "AccessDenied"))

    def test_encryption_needs_an_encrypted_policy(self):
        """The devices are encrypted, but only a policy keeps the data on such devices."""
        self.refused("NotImplemented", s3.put_object, **self.at, ServerSideEncryption="AES256")
        cli("policy", "create", "secret", "--encrypted")
        cli("bucket", "create", "secret", "--policy", "secret")
        at, rule = {"Bucket": "secret", "Key": "a"}, {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}
        NODES[1].put_object(**at, ServerSideEncryption="AES256")
        s3.put_bucket_encryption(Bucket="secret", ServerSideEncryptionConfiguration={"Rules": [rule]})
        self.assertEqual([s3.put_object(**at)["ServerSideEncryption"], s3.head_object(**at)["ServerSideEncryption"]], ["AES256"] * 2)
        cli("bucket", "set", "secret", "--policy", "default", "--lower-protection")
        self.until(lambda: send("PUT", "/secret/a").status == 501, "a plain bucket takes puts that must be encrypted")

    def test_keys_of_the_client(self):
        key, other = ({"SSECustomerAlgorithm": "AES256", "SSECustomerKey": letter * 32} for letter in "ab")
        for size in [5, 17 * MIB + 5]:
            data = random.Random(size).randbytes(size)
            s3.upload_fileobj(io.BytesIO(data), **self.at, ExtraArgs=dict(key))
            self.assertNotIn(hashlib.md5(data).hexdigest(), s3.head_object(**self.at, **key)["ETag"])
            self.assertTrue(self.read(**key, Range="bytes=3-") == data[3:])
            self.refused("InvalidRequest", self.read)
            self.refused("InvalidArgument", self.read, **other)
            self.refused("InvalidRequest", s3.copy_object, Bucket=self.bucket, Key="b", CopySource=self.at)
            source = {f"CopySource{name}": value for name, value in key.items()}
            for new in [other, {}]:
                s3.copy_object(Bucket=self.bucket, Key="b", CopySource=self.at, **source, **new)
                self.assertTrue(self.read(Key="b", **new) == data)
        self.assertIn("encrypted", try_cli("object", "get", f"{self.bucket}/a", os.environ["HOME"] + "/sealed").stderr)

    def test_notifications_wait_for_their_webhook(self):
        def answer(request):
            event = json.loads(request.rfile.read(int(request.headers["Content-Length"])))["Records"][0]
            is_taken = is_up.is_set()
            if is_taken:
                taken.append((event["eventName"], event["s3"]["object"]["key"], request.headers["Authorization"]))
            request.send_response(200 if is_taken else 500)
            request.end_headers()

        is_up, taken = threading.Event(), []
        arn = cli("webhook", "set", "hook", serve(self, answer), "--token-file", "-", input="secret\r\n")["arn"]
        rule = {"QueueArn": arn, "Events": ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"], "Filter": {"Key": {"FilterRules": [{"Name": "prefix", "Value": "a"}]}}}
        configure = lambda rule: s3.put_bucket_notification_configuration(Bucket=self.bucket, NotificationConfiguration={"QueueConfigurations": [rule]})
        self.refused("InvalidArgument", lambda: configure(rule | {"QueueArn": "arn:xsan:sqs::other:webhook"}))
        configure(rule)
        NODES[1].put_object(**self.at)
        s3.put_object(Bucket=self.bucket, Key="b")
        s3.copy_object(Bucket=self.bucket, Key="a b", CopySource=self.at)
        cli("object", "delete", f"{self.bucket}/a")
        self.until(lambda: "WEBHOOK_FAILING" in try_cli("health").stdout, "health is silent")
        is_up.set()
        self.until(lambda: len(taken) == 3 and "WEBHOOK_FAILING" not in try_cli("health").stdout, taken)
        events = [("ObjectCreated:Put", "a"), ("ObjectCreated:Copy", "a+b"), ("ObjectRemoved:Delete", "a")]
        self.assertEqual(taken, [(*event, "Bearer secret") for event in events])
        cli("webhook", "delete", "hook")
        configure(rule | {"Id": "edited"})
        self.until(lambda: "the webhook hook, which does not exist" in try_cli("health").stdout, "health is silent")
        starred = {"Key": {"FilterRules": [{"Name": "suffix", "Value": "*.jpg"}]}}
        self.refused("InvalidArgument", lambda: configure(rule | {"Filter": starred}))

    def test_an_event_that_its_webhook_refuses_blocks_no_other(self):
        def answer(request):
            key = json.loads(request.rfile.read(int(request.headers["Content-Length"])))["Records"][0]["s3"]["object"]["key"]
            if key != "poison":
                taken.add(key)
            request.send_response(400 if key == "poison" else 200)
            request.end_headers()

        taken = set()
        rule = {"QueueArn": cli("webhook", "set", "picky", serve(self, answer))["arn"], "Events": ["s3:ObjectCreated:*"]}
        s3.put_bucket_notification_configuration(Bucket=self.bucket, NotificationConfiguration={"QueueConfigurations": [rule]})
        for key in ["poison", "b", "c"]:
            s3.put_object(Bucket=self.bucket, Key=key)
        self.until(lambda: taken == {"b", "c"} and "poison" in try_cli("events").stdout, taken)
        cli("webhook", "delete", "picky")

    def test_sync_from_another_server(self):
        def sync(*options):
            environment = os.environ | {"AWS_ACCESS_KEY_ID": "old-id", "AWS_SECRET_ACCESS_KEY": "old+secret/1"}
            synced = cli("bucket", "sync", f"s3://{self.bucket}/in", "moved", "--endpoint", ENDPOINTS[1], *options, env=environment)
            return [synced[f"{name}_count"] for name in ["copied", "equal", "newer"]]

        cli("key", "import", "old", "--access-key", "old-id", "--secret-file", "-", "--read-only", input="old+secret/1\n")
        cli("bucket", "create", "moved")
        contents = {"a": b"", "/ä +%?#": b"2", "dir/": b"", "large": random.Random(4).randbytes(17 * MIB)}
        extra = {"ContentType": "a/b", "Metadata": {"color": "red"}, "CacheControl": "no-cache", "Tagging": "a=1+%26"}
        for key, data in contents.items():
            s3.upload_fileobj(io.BytesIO(data), self.bucket, f"in/{key}", dict(extra))
        self.assertEqual([sync("--dry-run"), sync(), sync()], [[4, 0, 0], [4, 0, 0], [0, 4, 0]])
        for key, data in contents.items():
            here, there = {"Bucket": "moved", "Key": key}, {"Bucket": self.bucket, "Key": f"in/{key}"}
            for name in ["ETag", "ContentType", "Metadata", "CacheControl"]:
                self.assertEqual(s3.head_object(**here)[name], s3.head_object(**there)[name])
            self.assertEqual(s3.get_object_tagging(**here)["TagSet"], [{"Key": "a", "Value": "1 &"}])
            self.assertTrue(self.read(**here) == data)
        s3.put_object(Bucket=self.bucket, Key="in/a", Body=b"changed there")
        s3.put_object(Bucket="moved", Key="large", Body=b"changed here")
        self.assertEqual(sync(), [1, 2, 1])
        # Lists have whole seconds.
        first = s3.head_object(Bucket="moved", Key="dir/")["LastModified"]
        again = {"Bucket": self.bucket, "Key": "in/dir/"}
        self.until(lambda: s3.put_object(**again, ContentType="c/d") and s3.head_object(**again)["LastModified"] > first, "time stands still")
        self.assertEqual((sync(), s3.head_object(Bucket="moved", Key="dir/")["ContentType"]), ([1, 2, 1], "c/d"))
        self.assertEqual([self.read(Bucket="moved", Key=key) for key in ["a", "large"]], [b"changed there", b"changed here"])

    def test_sync_names_the_copies_of_deleted_objects(self):
        def answer(request):
            index = int(request.path.partition("continuation-token=")[2][:1] or 0)
            entries = "".join(f"<Contents><Key>{key}</Key><ETag>1-1</ETag><Size>1</Size></Contents>" for key in pages[index])
            token = f"<NextContinuationToken>{index + 1}</NextContinuationToken>" if index + 1 < len(pages) else ""
            request.send_response(200)
            request.end_headers()
            request.wfile.write(page(entries + token) if "list-type" in request.path else b"1")

        line, pages = ["bucket", "sync", "s3://old", self.bucket, "--endpoint", serve(self, answer)], ["abc", "defg"]
        s3.put_object(Bucket=self.bucket, Key="c-own")
        self.assertEqual(cli(*line)["stale_count"], 0)
        pages = ["b", "", "df"]
        done = try_cli(*line)
        self.assertEqual((done.returncode, json.loads(done.stdout)["stale_count"]), (0, 4))
        self.assertEqual(re.findall(r'(\w)\\?" has no original', done.stderr), list("aceg"))
        self.assertEqual(s3.list_objects_v2(Bucket=self.bucket)["KeyCount"], 8)
        pages = ["adg", "bcef"]
        done = try_cli(*line)
        self.assertEqual((json.loads(done.stdout)["stale_count"], "in no order" in done.stderr), (0, True))

    def test_sync_stores_no_wrong_answer(self):
        def answer(request):
            name, start = request.path.partition("?")[0].removeprefix("/old/"), int(request.headers.get("Range", "bytes=0-")[6:-1])
            entries = "".join(f"<Contents><Key>{key}</Key><ETag>{etag}</ETag><Size>6</Size></Contents>" for key in bodies)
            body = bodies.get(name, page(entries))[start:]
            request.send_response(206 if start and name == "cut" else 200)
            for header in [("Content-Length", len(body)), ("ETag", etag), ("Content-Range", f"bytes {start}-5/6")]:
                request.send_header(*header)
            request.end_headers()
            request.wfile.write(body[:2] if name.startswith("cut") else body)

        etag = hashlib.md5(b"abcdef").hexdigest()
        bodies = {"cut": b"abcdef", "cut-for-good": b"abcdef", "damaged": b"abcdeX", "long": b"abcdefg", "a/../cut": b""}
        done = try_cli("bucket", "sync", "s3://old", self.bucket, "--endpoint", serve(self, answer))
        self.assertEqual(done.returncode, 1)
        self.assertIn("4 of its objects failed", done.stderr)
        self.assertEqual([item["Key"] for item in s3.list_objects_v2(Bucket=self.bucket)["Contents"]], ["cut"])
        self.assertEqual(self.read(Key="cut"), b"abcdef")

    def test_sync_keeps_a_write_during_its_copy(self):
        def answer(request):
            body = page("<Contents><Key>a</Key><ETag>1-1</ETag><Size>3</Size></Contents>")
            if "list-type" not in request.path:
                s3.put_object(**self.at, Body=b"new")
                body = b"old"
            request.send_response(200)
            request.end_headers()
            request.wfile.write(body)

        self.assertEqual(cli("bucket", "sync", "s3://old", self.bucket, "--endpoint", serve(self, answer))["newer_count"], 1)
        self.assertEqual(self.read(), b"new")

    def test_no_spelling_passes_a_denial(self):
        def deny(action, **condition):
            statement = {"Effect": "Deny", "Principal": "*", "Action": action, "Resource": "*"} | ({"Condition": condition} if condition else {})
            s3.put_bucket_policy(Bucket=self.bucket, Policy=json.dumps({"Statement": statement}))

        s3.delete_public_access_block(Bucket=self.bucket)
        s3.put_object(**self.at, Tagging="class=secret")
        copy = {"x-amz-copy-source": f"/{self.bucket}/%61?versionId=null"}
        for condition, headers in [
            ({"StringEquals": {"s3:x-amz-acl": "public-read"}}, {"x-amz-acl": "Public-Read"}),
            ({"Null": {"s3:if-none-match": "true"}}, {"If-None-Match": '"other"'}),
            ({"Null": {"s3:x-amz-server-side-encryption": "true"}}, {"x-amz-server-side-encryption": ""}),
            ({"StringEquals": {"s3:x-amz-copy-source": f"{self.bucket}/a"}}, copy),
            ({"StringEquals": {"s3:RequestObjectTag/class": "secret"}}, copy),
            ({"StringNotEquals": {"s3:RequestObjectTag/class": "open"}}, copy | {"x-amz-tagging": "class=open"}),
        ]:
            deny("s3:PutObject", **condition)
            self.assertEqual(send("PUT", f"/{self.bucket}/b", headers=headers).status, 403, condition)
        deny("s3:PutObject", StringEquals={"s3:x-amz-content-sha256": "UNSIGNED-PAYLOAD"})
        self.assertEqual(follow("PUT", s3.generate_presigned_url("put_object", dict(self.at))).status, 403)
        # Only the first call of an upload in parts has this header.
        deny("s3:PutObject", StringNotEquals={"s3:x-amz-storage-class": "STANDARD"})
        self.refused("AccessDenied", s3.create_multipart_upload, **self.at)
        s3.upload_fileobj(io.BytesIO(bytes(9 * MIB)), **self.at, ExtraArgs={"StorageClass": "STANDARD"})
        deny(["s3:GetObject", "s3:DeleteObject"])
        self.assertEqual([send(method, f"{self.path}?versionId=null").status for method in ["GET", "DELETE"]], [403, 403])
        deny("s3:PutObjectAcl")
        self.assertEqual(follow("POST", f"/{self.bucket}?delete", b"<Delete/>").status, 403)
        s3.put_bucket_acl(Bucket=self.bucket, ACL="public-read-write")
        self.assertEqual([follow("PUT", self.path, headers={"x-amz-acl": acl}).status for acl in ["private", "public-read"]], [200, 403])
