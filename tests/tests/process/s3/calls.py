"""The calls about objects, and requests beyond their limits."""

import base64
import datetime
import hashlib
import hmac
import io
import json
import os
import random
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from xml.etree import ElementTree

from botocore.exceptions import ClientError

from common import (
    KEY,
    MIB,
    NODES,
    UNSIGNED_CHUNKS,
    OwnBuckets,
    begin,
    cli,
    client,
    connect,
    crc32,
    follow,
    reply,
    s3,
    send,
    signed,
    signed_v2,
)


class ThreeNodes(OwnBuckets):
    @classmethod
    def setUpClass(cls):
        # The server waits 20 s for these two. The other cases run meanwhile.
        s3.create_bucket(Bucket="stalled")
        cls.stalled_body = begin("PUT", "/stalled/a", signed("PUT", "/stalled/a", {"Content-Length": 9}), b"1")
        cls.stalled_headers = connect()
        cls.stalled_headers.sendall(b"PUT /stalled/a HTTP/1.1\r\n")

    def listed(self, call, field, name, **arguments):
        pages = s3.get_paginator(call).paginate(Bucket=self.bucket, PaginationConfig={"PageSize": 2}, **arguments)
        return [item[name] for page in pages for item in page.get(field, [])]

    def test_sizes_ranges_and_headers(self):
        for size in [0, 1, 4096, 4097, 3 * MIB + 5]:
            data = random.Random(size).randbytes(size)
            stored = s3.put_object(**self.at, Body=data, ContentType="a/b", Metadata={"color": "red"})
            self.assertEqual(stored["ETag"], f'"{hashlib.md5(data).hexdigest()}"')
            self.assertTrue(self.read() == data, size)
        self.assertEqual(self.read(Range=f"bytes={MIB - 3}-{MIB + 3}"), data[MIB - 3:MIB + 4])
        self.assertEqual(self.read(Range="bytes=-7"), data[-7:])
        self.refused("InvalidRange", self.read, Range=f"bytes={size}-")
        self.assertEqual(send("GET", self.path, headers={"Range": "bytes=0-1", "If-Range": '"old"'}).status, 200)
        head = s3.head_object(**self.at, ChecksumMode="ENABLED")
        self.assertEqual([head[name] for name in ["ContentLength", "ContentType", "Metadata", "ChecksumCRC32"]],
                         [size, "a/b", {"color": "red"}, crc32(data)])
        self.refused("BucketNotEmpty", s3.delete_bucket, Bucket=self.bucket)
        s3.delete_object(**self.at)
        self.refused("NoSuchKey", self.read)
        s3.delete_bucket(Bucket=self.bucket)
        self.refused("404", NODES[-1].head_bucket, Bucket=self.bucket)

    def test_keys_are_opaque(self):
        keys = ["/a", "a", "b//a", "b/a", "b/../a", "1+1", "1 1", "100%", "%2B", "ä€😀", "<&>", "?#", "k" * 1024]
        for key in keys:
            s3.put_object(Bucket=self.bucket, Key=key, Body=key.encode())
        for key in keys:
            s3.copy_object(**self.at | {"Key": "copy"}, CopySource=self.at | {"Key": key})
            self.assertEqual([self.read(Key=key), self.read(Key="copy")], [key.encode()] * 2)
        keys = sorted(keys + ["copy"], key=str.encode)
        for call in ["list_objects", "list_objects_v2"]:
            self.assertEqual(self.listed(call, "Contents", "Key"), keys)
            self.assertEqual(self.listed(call, "CommonPrefixes", "Prefix", Delimiter="/"), ["/", "b/"])
        s3.delete_objects(Bucket=self.bucket, Delete={"Objects": [{"Key": key} for key in keys]})
        self.assertEqual(self.listed("list_objects_v2", "Contents", "Key"), [])

    def test_control_characters_in_replies(self):
        """Without encoding-type, the key Icon\\r was once listed as Icon\\n. An error that named \\x01 was no valid XML."""
        s3.put_object(Bucket=self.bucket, Key="Icon\r")
        self.assertIn(b"<Key>Icon&#13;</Key>", send("GET", f"/{self.bucket}?list-type=2").body)
        deleted = s3.delete_objects(Bucket=self.bucket, Delete={"Objects": [{"Key": "Icon\r"}]})["Deleted"]
        self.assertEqual(deleted, [{"Key": "Icon\r"}])
        self.refused("NoSuchKey", self.read, Key="\x01")

    def test_boto3_sends_a_trailer(self):
        def use_trailer(params, **_):
            # By itself, boto3 does so only over TLS.
            params["context"]["checksum"]["request_algorithm"]["in"] = "trailer"

        own, sent = client(), []
        own.meta.events.register("before-call.s3.PutObject", use_trailer)
        own.meta.events.register("before-send.s3.PutObject", lambda request, **_: sent.append(request.headers))
        data = random.Random(1).randbytes(2 * MIB + 1)
        self.assertEqual(own.put_object(**self.at, Body=io.BytesIO(data))["ChecksumCRC32"], crc32(data))
        self.assertIn("X-Amz-Trailer", sent[0])
        self.assertTrue(self.read() == data)
        self.assertNotIn("ContentEncoding", s3.head_object(**self.at))

    def test_signed_chunks(self):
        def mac(key, text):
            return hmac.digest(key, text.encode(), "sha256")

        def put(first):
            sizes = {"Content-Length": 3 * 86 + 5 + 3 + len(large), "x-amz-decoded-content-length": 3 + len(large)}
            headers = signed("PUT", self.path, sizes, "STREAMING-AWS4-HMAC-SHA256-PAYLOAD")
            date, signature, body = headers["X-Amz-Date"], headers["Authorization"][-64:], b""
            scope, key = [date[:8], "us-east-1", "s3", "aws4_request"], b"AWS4" + KEY[1].encode()
            for word in scope:
                key = mac(key, word)
            for chunk in [b"abc", large, b""]:
                digests = [hashlib.sha256(data).hexdigest() for data in [b"", chunk]]
                signature = mac(key, "\n".join(["AWS4-HMAC-SHA256-PAYLOAD", date, "/".join(scope), signature, *digests])).hex()
                body += f"{len(chunk):x};chunk-signature={signature}\r\n".encode() + chunk + b"\r\n"
            return reply(begin("PUT", self.path, headers, body.replace(b"\nabc", b"\n" + first))).outcome

        large = b"de" * MIB
        self.assertEqual([put(b"abc"), put(b"xyz")], [(200, ""), (403, "SignatureDoesNotMatch")])
        self.assertTrue(self.read() == b"abc" + large)

    def test_a_bad_body_leaves_the_old_object(self):
        def chunks(length, trailer):
            headers = {"x-amz-decoded-content-length": length, "x-amz-trailer": "x-amz-checksum-crc32"}
            return send("PUT", self.path, f"3\r\nnew\r\n0\r\n{trailer}\r\n".encode(), headers, UNSIGNED_CHUNKS).outcome

        s3.put_object(**self.at, Body=b"old")
        right, wrong = (f"x-amz-checksum-crc32:{crc32(data)}\r\n" for data in [b"new", b"other"])
        self.assertEqual(chunks(3, wrong), (400, "BadDigest"))
        self.assertEqual(chunks(3, ""), (400, "MalformedTrailerError"))
        self.assertEqual([chunks(2, right), chunks(4, right)], [(400, "IncompleteBody")] * 2)
        other_md5 = base64.b64encode(hashlib.md5(b"other").digest()).decode()
        self.refused("BadDigest", s3.put_object, **self.at, Body=b"new" * MIB, ChecksumCRC32=crc32(b"other"))
        self.refused("BadDigest", s3.put_object, **self.at, Body=b"new", ContentMD5=other_md5)
        self.assertEqual(send("PUT", self.path, b"new", digest="0" * 64).outcome, (400, "XAmzContentSHA256Mismatch"))
        deletion = b"<Delete><Object><Key>a</Key></Object></Delete>"
        self.assertEqual(send("POST", f"/{self.bucket}?delete", deletion, {"Content-MD5": other_md5}).outcome, (400, "BadDigest"))
        short = begin("PUT", self.path, signed("PUT", self.path, {"Content-Length": 4}), b"new")
        short.shutdown(socket.SHUT_WR)
        self.assertEqual(reply(short).outcome, (400, "IncompleteBody"))
        # These chunks were once stored with the lines between them.
        framed = b"3\r\nnew\r\n0\r\n\r\n"
        undecoded = send("PUT", self.path, framed, {"Content-Encoding": "aws-chunked", "x-amz-decoded-content-length": 3})
        self.assertEqual(undecoded.outcome, (400, "InvalidRequest"))
        for digest, body, code in [(UNSIGNED_CHUNKS, framed, "InvalidRequest"), ("0" * 64, b"new", "XAmzContentSHA256Mismatch")]:
            headers = signed_v2("PUT", self.path, {"x-amz-content-sha256": digest})
            self.assertEqual(follow("PUT", self.path, body, headers).outcome, (400, code))
        self.assertEqual(send("PUT", f"/{self.bucket}", digest="0" * 64).outcome, (400, "XAmzContentSHA256Mismatch"))
        self.assertEqual(self.read(), b"old")
        self.assertEqual((chunks(3, right), self.read()), ((200, ""), b"new"))

    def test_input_beyond_the_limits(self):
        path = f"/{self.bucket}?delete"
        bomb = b'<!DOCTYPE d [<!ENTITY a "aaaa"><!ENTITY b "&a;&a;&a;">]><Delete><Object><Key>&b;</Key></Object></Delete>'
        for document in [bomb, b"<Delete>" + b"<Object>" * 100_000]:
            self.assertEqual(send("POST", path, document).outcome, (400, "MalformedXML"))
        self.assertEqual(send("POST", path, headers={"Content-Length": 1 << 30}).outcome, (400, "MaxMessageLengthExceeded"))
        self.assertEqual(send("PUT", self.path, headers={"Content-Length": 6 << 30}).outcome, (400, "EntityTooLarge"))
        self.refused("KeyTooLongError", s3.put_object, Bucket=self.bucket, Key="k" * 1025)
        self.refused("MetadataTooLarge", s3.put_object, **self.at, Metadata={"a": "a" * 9000})
        upload = self.at | {"UploadId": s3.create_multipart_upload(**self.at)["UploadId"]}
        self.refused("InvalidArgument", s3.upload_part, **upload, PartNumber=10_001)
        parts = [{"PartNumber": number, "ETag": "0" * 32} for number in range(1, 10_002)]
        self.refused("InvalidArgument", s3.complete_multipart_upload, **upload, MultipartUpload={"Parts": parts})

    def test_multipart_with_a_copied_part(self):
        data = random.Random(2).randbytes(5 * MIB + 9)
        s3.put_object(Bucket=self.bucket, Key="source", Body=b"--" + data[5 * MIB:])
        begun = s3.create_multipart_upload(**self.at, ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
        upload = self.at | {"UploadId": begun["UploadId"]}
        first = NODES[1].upload_part(**upload, PartNumber=1, Body=data[:5 * MIB])
        last = NODES[2].upload_part_copy(**upload, PartNumber=7, CopySource=f"{self.bucket}/source", CopySourceRange="bytes=2-10")
        self.assertEqual(self.listed("list_multipart_uploads", "Uploads", "UploadId"), [begun["UploadId"]])
        self.assertEqual([part["Size"] for part in s3.list_parts(**upload)["Parts"]], [5 * MIB, 9])
        parts = [{"PartNumber": 1, "ETag": first["ETag"]}, {"PartNumber": 7, "ETag": last["CopyPartResult"]["ETag"]}]
        self.refused("InvalidPartOrder", s3.complete_multipart_upload, **upload, MultipartUpload={"Parts": parts[::-1]})
        upload["MultipartUpload"] = {"Parts": parts}
        self.refused("BadDigest", s3.complete_multipart_upload, **upload, ChecksumCRC32=crc32(b"other"))
        etags = [s3.complete_multipart_upload(**upload, ChecksumCRC32=crc32(data))["ETag"] for _ in range(2)]
        attributes = s3.get_object_attributes(**self.at, ObjectAttributes=["ETag", "Checksum", "ObjectParts"])
        etags += [f'"{attributes["ETag"]}"', s3.head_object(**self.at)["ETag"], s3.head_object(**self.at, PartNumber=2)["ETag"]]
        etags += self.listed("list_objects_v2", "Contents", "ETag", Prefix="a")
        md5s = hashlib.md5(data[:5 * MIB]).digest() + hashlib.md5(data[5 * MIB:]).digest()
        self.assertEqual(set(etags), {f'"{hashlib.md5(md5s).hexdigest()}-2"'})
        self.assertEqual((attributes["Checksum"]["ChecksumCRC32"], attributes["ObjectParts"]["TotalPartsCount"]), (crc32(data), 2))
        self.assertTrue(self.read() == data)
        self.assertEqual(self.read(PartNumber=2), data[5 * MIB:])

    def test_copies_do_not_block_each_other(self):
        """A copy once stopped polling its reads while it waited for its writes. A read held the lock that those needed."""
        data = random.Random(3).randbytes(12 * MIB)
        etag = s3.put_object(**self.at, Body=data)["ETag"]
        with ThreadPoolExecutor(4) as pool:
            copies = pool.map(lambda key: s3.copy_object(Bucket=self.bucket, Key=key, CopySource=self.at), "bcde")
            self.assertEqual([copy["CopyObjectResult"]["ETag"] for copy in copies], [etag] * 4)
        self.assertTrue(self.read(Key="e") == data)

    def test_one_conditional_put_wins(self):
        def put(index):
            try:
                return NODES[index % len(NODES)].put_object(**self.at, Body=bytes([index]) * 5000, IfNoneMatch="*")["ETag"]
            except ClientError as error:
                return error.response["Error"]["Code"]

        with ThreadPoolExecutor(18) as pool:
            results = list(pool.map(put, range(18)))
        self.assertEqual(results.count("PreconditionFailed"), 17, results)
        etag = results[self.read()[0]]
        self.refused("304", self.read, IfNoneMatch=etag)
        self.refused("PreconditionFailed", self.read, IfMatch='"other"')
        self.refused("PreconditionFailed", s3.delete_object, **self.at, IfMatch='"other"')
        s3.put_object(**self.at, IfMatch=etag)
        self.refused("PreconditionFailed", s3.put_object, **self.at, IfMatch=etag)

    def test_versions_and_tags(self):
        s3.put_object(**self.at, Body=b"null", Tagging="b=2&a=1+1")
        s3.put_bucket_versioning(Bucket=self.bucket, VersioningConfiguration={"Status": "Enabled"})
        versions = [s3.put_object(**self.at, Body=body)["VersionId"] for body in [b"1", b"2"]]
        marker = s3.delete_object(**self.at)["VersionId"]
        self.refused("NoSuchKey", self.read)
        self.refused("MethodNotAllowed", self.read, VersionId=marker)
        self.assertEqual(self.listed("list_object_versions", "Versions", "VersionId"), [*versions[::-1], "null"])
        self.assertEqual(self.read(VersionId=versions[0]), b"1")
        s3.delete_object(**self.at, VersionId=marker)
        self.assertEqual(self.read(), b"2")
        tags = [{"Key": "a", "Value": "1 1"}, {"Key": "b", "Value": "2"}]
        self.assertEqual(s3.get_object_tagging(**self.at, VersionId="null")["TagSet"], tags)
        s3.put_object_tagging(**self.at, Tagging={"TagSet": tags[1:]})
        self.assertEqual(s3.get_object_tagging(**self.at)["TagSet"], tags[1:])
        s3.put_bucket_tagging(Bucket=self.bucket, Tagging={"TagSet": tags})
        self.assertEqual(NODES[1].get_bucket_tagging(Bucket=self.bucket)["TagSet"], tags)

    def test_lifecycle(self):
        rules = [{"ID": "logs", "Status": "Enabled", "Filter": {"Prefix": "a"}, "Expiration": {"Days": 2},
                  "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}]
        s3.put_bucket_lifecycle_configuration(Bucket=self.bucket, LifecycleConfiguration={"Rules": rules})
        self.assertEqual(s3.get_bucket_lifecycle_configuration(Bucket=self.bucket)["Rules"], rules)
        stored, head = s3.put_object(**self.at), s3.head_object(**self.at)
        days = [head["LastModified"] + datetime.timedelta(days) for days in [2, 3]]
        self.assertIn(head["Expiration"], [f'expiry-date="{day:%a, %d %b %Y} 00:00:00 GMT", rule-id="logs"' for day in days])
        self.assertEqual(stored["Expiration"], head["Expiration"])
        s3.delete_bucket_lifecycle(Bucket=self.bucket)
        self.assertNotIn("Expiration", s3.head_object(**self.at))
        s3.put_object(Bucket=self.bucket, Key="b")
        rules[0]["Expiration"] = {"Date": "2020-01-01T00:00:00Z"}
        s3.put_bucket_lifecycle_configuration(Bucket=self.bucket, LifecycleConfiguration={"Rules": rules})
        self.until(lambda: self.listed("list_objects_v2", "Contents", "Key") == ["b"], "the object has not expired")

    def test_lifecycle_of_unfinished_uploads(self):
        """The shortest rule takes a day, so this case can only show that a sweep keeps a new upload."""
        def configure(*rules):
            s3.put_bucket_lifecycle_configuration(Bucket=self.bucket, LifecycleConfiguration={"Rules": rules})

        def abort(days, **condition):
            return {"ID": "uploads", "Status": "Enabled", "Filter": condition,
                    "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": days}}

        upload = s3.create_multipart_upload(**self.at)["UploadId"]
        s3.put_object(**self.at)
        past = {"ID": "past", "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
        configure(abort(1, Prefix="a"), past)
        # A sweep visits the uploads of a bucket before its objects.
        self.until(lambda: not self.listed("list_objects_v2", "Contents", "Key"), "no sweep has run")
        self.assertEqual(self.listed("list_multipart_uploads", "Uploads", "UploadId"), [upload])
        self.refused("InvalidArgument", lambda: configure(abort(0, Prefix="a")))
        self.assertEqual(NODES[1].get_bucket_lifecycle_configuration(Bucket=self.bucket)["Rules"][0], abort(1, Prefix="a"))

    def test_lifecycle_with_a_slip_is_not_stored(self):
        rule = b"<Rule><Status>Enabled</Status><Filter>tmp/</Filter><Expiration><Days>1</Days></Expiration></Rule>"
        path = f"/{self.bucket}?lifecycle"
        answer = send("PUT", path, b"<LifecycleConfiguration>" + rule + b"</LifecycleConfiguration>")
        self.assertEqual((answer.outcome, send("GET", path).status), ((400, "MalformedXML"), 404))

    def test_requests_of_terraform(self):
        def create(bucket, key):
            tags = f"<LocationConstraint>a</LocationConstraint><Tags><Tag><Key>{key}</Key><Value>b &amp; c</Value></Tag></Tags>"
            return send("PUT", f"/{bucket}", f"<CreateBucketConfiguration>{tags}</CreateBucketConfiguration>".encode()).outcome

        self.assertEqual([create("tagged", ""), send("GET", "/tagged").status], [(400, "InvalidTag"), 404])
        self.assertEqual(create("tagged", "a"), (200, ""))
        self.assertEqual(NODES[1].get_bucket_tagging(Bucket="tagged")["TagSet"], [{"Key": "a", "Value": "b & c"}])
        rule = b"<Rule><Status>Enabled</Status><Filter/><Expiration><Days>1</Days></Expiration></Rule>"
        name, rules = "x-amz-transition-default-minimum-object-size", b"<LifecycleConfiguration>%s</LifecycleConfiguration>" % rule
        for sent, kept in [({name: "varies_by_storage_class"}, "varies_by_storage_class"), ({}, "all_storage_classes_128K")]:
            answers = [send("PUT", "/tagged?lifecycle", rules, sent), send("GET", "/tagged?lifecycle")]
            self.assertEqual([answer.headers[name] for answer in answers], [kept, kept])
        self.assertEqual(send("PUT", "/tagged?lifecycle", rules, {name: "<"}).outcome, (400, "InvalidArgument"))

    def test_listing_with_metadata_shows_only_what_may_be_read(self):
        def shown(query, ask=send):
            root = ElementTree.fromstring(ask("GET", f"/{self.bucket}?{query}").body)
            items = root.findall("{*}Contents") + root.findall("{*}Version")
            return [(item.findtext("{*}UserMetadata/{*}X-Amz-Meta-My-Color"), item.findtext("{*}UserTags")) for item in items]

        s3.put_bucket_versioning(Bucket=self.bucket, VersioningConfiguration={"Status": "Enabled"})
        s3.delete_object(Bucket=self.bucket, Key="0")
        for key in ["</Contents></Version>", "public"]:
            s3.put_object(Bucket=self.bucket, Key=key, Metadata={"my-color": key, "odd!": "1"}, Tagging="a=1+%26&b=")
        tags = "a=1%20%26&b="
        for query in ["list-type=2", "versions=", "prefix="]:
            self.assertEqual(shown(f"metadata=true&{query}"), [("</Contents></Version>", tags), ("public", tags)])
            self.assertEqual(shown(query), [(None, None)] * 2)
        grant = {"Effect": "Allow", "Principal": "*", "Action": ["s3:ListBucket", "s3:GetObject"],
                 "Resource": [f"arn:aws:s3:::{self.bucket}", f"arn:aws:s3:::{self.bucket}/public"]}
        s3.delete_public_access_block(Bucket=self.bucket)
        s3.put_bucket_policy(Bucket=self.bucket, Policy=json.dumps({"Statement": grant}))
        self.assertEqual(shown("list-type=2&metadata=true", follow), [(None, None), ("public", None)])

    def test_an_odd_region_is_answered_with_a_usual_one(self):
        for region in ["US", "my_room"]:
            headers = signed("GET", f"/{self.bucket}", {})
            answer = follow("GET", f"/{self.bucket}", headers=headers | {"Authorization": headers["Authorization"].replace("us-east-1", region)})
            self.assertEqual((answer.outcome, answer.headers["x-amz-bucket-region"]), ((400, "AuthorizationHeaderMalformed"), "us-east-1"))

    def test_lifecycle_date_in_another_zone(self):
        rule = b"<Rule><Status>Enabled</Status><Filter/><Expiration><Date>2999-12-31T23:00:00-01:00</Date></Expiration></Rule>"
        path = f"/{self.bucket}?lifecycle"
        self.assertEqual(send("PUT", path, b"<LifecycleConfiguration>" + rule + b"</LifecycleConfiguration>").status, 200)
        self.assertIn(b"<Date>3000-01-01T00:00:00.000Z</Date>", send("GET", path).body)

    def test_cors(self):
        rule = {"AllowedOrigins": ["https://*.test"], "AllowedMethods": ["GET"], "ExposeHeaders": ["ETag"]}
        for void in ["https://a.test/", "https://a.test, https://b.test"]:
            rules = {"CORSRules": [rule | {"AllowedOrigins": [void]}]}
            self.refused("InvalidRequest", s3.put_bucket_cors, Bucket=self.bucket, CORSConfiguration=rules)
        s3.put_bucket_cors(Bucket=self.bucket, CORSConfiguration={"CORSRules": [rule]})
        for origin, method, status in [("https://a.test", "GET", 200), ("https://a.test", "PUT", 403), ("http://a.test", "GET", 403)]:
            asked = {"Origin": origin, "Access-Control-Request-Method": method}
            self.assertEqual(follow("OPTIONS", self.path, headers=asked).status, status, asked)
        headers = send("GET", self.path, headers={"Origin": "https://a.test"}).headers
        self.assertEqual((headers["Access-Control-Allow-Origin"], headers["Access-Control-Expose-Headers"]), ("https://a.test", "ETag"))

    def test_presigned_urls_and_host_style(self):
        for own in [s3, client(signature="s3")]:
            put, get = (own.generate_presigned_url(call, self.at) for call in ["put_object", "get_object"])
            self.assertEqual(follow("PUT", put, put.encode()).status, 200)
            self.assertEqual(follow("GET", get).body, put.encode())
            self.assertEqual(follow("GET", get.replace("/a?", "/b?")).status, 403)
            self.assertEqual(follow("PUT", put, headers={"x-amz-copy-source": f"{self.bucket}/secret"}).status, 403)
        self.assertEqual(follow("GET", own.generate_presigned_url("get_object", self.at, -5)).status, 403)
        self.assertEqual(send("GET", "/a", headers={"Host": f"{self.bucket}.s3.test:9000"}).body, put.encode())
        self.assertEqual(send("GET", self.path, headers={"Host": "some.other.test"}).body, put.encode())

    def test_signatures_of_version_2(self):
        """boto3 sends /bucket and signs /bucket/. Other clients sign what they send."""
        old, bucket = client(signature="s3"), {"Bucket": f"{self.bucket}-old"}
        old.create_bucket(**bucket)
        old.put_object(**bucket, Key="a", Body=b"1")
        self.assertEqual(old.list_objects_v2(**bucket, Prefix="a")["KeyCount"], 1)
        self.assertIn(b"<Key>a</Key>", follow("GET", old.generate_presigned_url("list_objects", dict(bucket))).body)
        old.delete_objects(**bucket, Delete={"Objects": [{"Key": "a"}]})
        self.refused("SignatureDoesNotMatch", client(key=(KEY[0], "wrong"), signature="s3").delete_bucket, **bucket)
        old.delete_bucket(**bucket)
        for path in [f"/{self.bucket}", f"/{self.bucket}/"]:
            self.assertEqual(follow("GET", path, headers=signed_v2("GET", path, {})).status, 200)
        headers = signed_v2("PUT", self.path, {"x-amz-content-sha256": hashlib.sha256(b"new").hexdigest()})
        self.assertEqual((follow("PUT", self.path, b"new", headers).status, self.read()), (200, b"new"))
        typed = old.generate_presigned_url("get_object", {**self.at, "ResponseContentType": "a/b"})
        self.assertEqual(follow("GET", typed).headers["Content-Type"], "a/b")
        self.assertEqual(follow("GET", typed.replace("a%2Fb", "a%2Fc")).outcome, (403, "SignatureDoesNotMatch"))

    def test_the_cli_adds_no_delete_marker_to_a_missing_key(self):
        s3.put_bucket_versioning(Bucket=self.bucket, VersioningConfiguration={"Status": "Enabled"})
        s3.put_object(**self.at, Body=b"")
        changes = [cli("object", "delete", f"{self.bucket}/{key}", "--if-present")["changed"] for key in "aab"]
        self.assertEqual(changes, [True, False, False])
        self.assertEqual([one["Key"] for one in s3.list_object_versions(Bucket=self.bucket)["DeleteMarkers"]], ["a"])

    def test_dates_of_version_2(self):
        """s3cmd sends the first form. A new release of s3s once refused it."""

        def get(dates, text, path=self.path):
            signature = base64.b64encode(hmac.digest(KEY[1].encode(), f"GET\n\n\n{text}{self.path}".encode(), "sha1"))
            return follow("GET", path, headers={**dates, "Authorization": f"AWS {KEY[0]}:{signature.decode()}"}).outcome

        s3.put_object(**self.at, Body=b"1")
        now, old = (time.strftime("%a, %d %b %Y %H:%M:%S +0000", time.gmtime(time.time() - age)) for age in [0, 1000])
        self.assertEqual(get({"x-amz-date": now}, f"\nx-amz-date:{now}\n"), (200, ""))
        self.assertEqual(get({"x-amz-date": now, "Host": f"{self.bucket}.s3.test"}, f"\nx-amz-date:{now}\n", "/a"), (200, ""))
        for date in [now, now.replace("+0000", "UTC")]:
            self.assertEqual(get({"Date": date}, f"{date}\n"), (200, ""))
        self.assertEqual(get({"Date": old}, f"{old}\n"), (403, "RequestTimeTooSkewed"))
        self.assertEqual(get({"Date": now, "x-amz-date": old}, f"\nx-amz-date:{old}\n"), (403, "RequestTimeTooSkewed"))
        self.assertEqual(get({"Date": now, "date": now}, "\n"), (403, "AccessDenied"))

    def test_ambiguous_requests_are_refused(self):
        """s3s once read each of these differently from the server's own checks, which then passed."""
        s3.put_object(**self.at, Body=b"old")
        s3.put_object(Bucket=self.bucket, Key="b", Body=b"other")
        form = {"Content-Length": 1 << 30, "Content-Type": "\xff", "content-type": "multipart/form-data; boundary=b"}
        self.assertEqual(follow("POST", f"/{self.bucket}", headers=form).outcome, (400, "MalformedPOSTRequest"))
        url = client(signature="s3").generate_presigned_url("put_object", self.at)
        self.assertEqual(follow("PUT", url + "&tagging&tagging", b"<Tagging><TagSet/></Tagging>").outcome, (400, "InvalidArgument"))
        tags = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
        other = client(signature="s3").generate_presigned_url("put_object", {**self.at, "Key": "c"})
        s3.put_object(Bucket=self.bucket, Key="c", Body=b"")
        self.assertEqual((follow("PUT", other + "&x-id=PutObjectTagging", tags).status, self.read(Bucket=self.bucket, Key="c")), (200, tags))
        listing = client(signature="s3").generate_presigned_url("list_objects", {"Bucket": self.bucket})
        self.assertIn(b"<ListBucketResult", follow("GET", listing + "&versions?", headers={"Range": "x"}).body)
        hold = b"<LegalHold><Status>OFF</Status></LegalHold>"
        self.assertEqual(follow("PUT", url + "&legal-hold", hold).outcome, (403, "AccessDenied"))
        copy = {"x-amz-copy-source": f"{self.bucket}/b", **signed("PUT", self.path, {})}
        repeated = {**copy, "Authorization": "\xff", "authorization": copy["Authorization"]}
        self.assertEqual(follow("PUT", self.path, headers=repeated).outcome, (400, "InvalidArgument"))
        copy["Authorization"] = copy["Authorization"].replace("SignedHeaders=", "SignedHeaders=SignedHeaders=x-amz-copy-source;")
        self.assertEqual(follow("PUT", self.path, headers=copy).outcome, (403, "SignatureDoesNotMatch"))
        condition = {**signed("PUT", self.path, {"x-amz-copy-source": f"{self.bucket}/b"}), "If-Match": "\xff"}
        self.assertEqual(follow("PUT", self.path, headers=condition).outcome, (400, "InvalidArgument"))
        self.assertEqual(self.read(), b"old")

    def test_rights(self):
        s3.put_object(**self.at, Body=b"secret")
        limited = client(key=os.environ["LIMITED_KEY"].split())
        limited.create_bucket(Bucket="limited-1")
        self.assertEqual([bucket["Name"] for bucket in limited.list_buckets()["Buckets"]], ["limited-1"])
        self.refused("AccessDenied", limited.get_object, **self.at)
        self.refused("AccessDenied", limited.create_bucket, Bucket="unlimited")
        self.refused("AccessDenied", limited.copy_object, Bucket="limited-1", Key="a", CopySource=self.at)
        self.refused("BucketAlreadyExists", s3.create_bucket, Bucket="limited-1")
        self.refused("SignatureDoesNotMatch", client(key=(KEY[0], "wrong")).get_object, **self.at)
        self.refused("InvalidAccessKeyId", client(key=("UNKNOWN", "wrong")).get_object, **self.at)
        self.assertEqual(follow("GET", self.path).outcome, (403, "AccessDenied"))

    def test_unkept_guarantees_are_refused(self):
        for code, extra in [("NotImplemented", {"ServerSideEncryption": "AES256"}), ("NotImplemented", {"ServerSideEncryption": "aws:kms"}),
                            ("NotImplemented", {"WriteOffsetBytes": 0}), ("NotImplemented", {"GrantRead": "id=other"}),
                            ("InvalidRequest", {"ObjectLockLegalHoldStatus": "ON"}), ("AccessDenied", {"ExpectedBucketOwner": "other"})]:
            self.refused(code, s3.put_object, **self.at, Body=b"x" * MIB, **extra)
        rule = {"Status": "Enabled", "Filter": {}, "Transitions": [{"Days": 1, "StorageClass": "GLACIER"}]}
        self.refused("NotImplemented", s3.put_bucket_lifecycle_configuration, Bucket=self.bucket, LifecycleConfiguration={"Rules": [rule]})
        for method, path in [("DELETE", f"/{self.bucket}?unknown"), ("PUT", f"{self.path}?uploadId=1")]:
            self.assertEqual(send(method, path).outcome, (501, "NotImplemented"), path)
        self.refused("NoSuchKey", self.read)

    def test_other_input_is_taken_as_by_aws(self):
        name = 'attachment; filename="é.txt"'
        s3.put_object(**self.at, Body=b"ab" * MIB, ContentDisposition=name, StorageClass="STANDARD_IA")
        self.assertEqual(send("GET", self.path).headers["Content-Disposition"].encode("latin-1").decode(), name)
        odd = {"Expires": "0", "x-amz-metadata-directive": "REPLACE", "x-amz-unknown": "1", "x-amz-meta-a": "=?x"}
        self.assertEqual(send("PUT", self.path, b"new", odd, hashlib.sha256(b"new").hexdigest()).status, 200)
        self.assertEqual(send("PUT", self.path, b"bad", odd, "0" * 64).outcome, (400, "XAmzContentSHA256Mismatch"))
        forged = signed("PUT", self.path, odd) | {"Expires": "1"}
        self.assertEqual(follow("PUT", self.path, b"bad", forged).outcome, (403, "SignatureDoesNotMatch"))
        self.assertEqual(follow("PUT", self.path, b"bad", {"Expires": "0"}).outcome, (403, "AccessDenied"))
        answer = send("GET", f"{self.path}?unknown=1", headers={"Range": "lines=1", "If-Modified-Since": "yesterday"})
        self.assertEqual((answer.status, answer.body, answer.headers["Expires"]), (200, b"new", "0"))
        for name, code in [("policy", "NoSuchBucketPolicy"), ("website", "NoSuchWebsiteConfiguration"), ("logging", ""),
                           ("replication", "ReplicationConfigurationNotFoundError"), ("notification", "")]:
            self.assertEqual(send("GET", f"/{self.bucket}?{name}").outcome, (404 if code else 200, code))
        self.assertEqual([follow("GET", path).status for path in ["/_health", "/minio/health/live"]], [200, 200])

    def test_waiting_ends_for_stalled_requests(self):
        """Cases run in the order of their names, so this one is the last."""
        for connection in [self.stalled_body, self.stalled_headers]:
            self.assertEqual(reply(connection).outcome, (400, "RequestTimeout"))
        self.refused("NoSuchKey", self.read, Bucket="stalled")
