"""Backups of buckets: a restored bucket is compared with its original through S3."""

import datetime
import json
import os
import pathlib
import random
import shutil
import tempfile
import threading

from common import ENDPOINTS, KEY, MIB, NODES, OwnBuckets, anonymous, cli, s3, try_cli

SEALED = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "a" * 32}
TOMORROW = datetime.datetime.now(datetime.timezone.utc).replace(microsecond=0) + datetime.timedelta(1)
SHOWN = ["ETag", "LastModified", "ContentType", "Metadata", "TagCount", "ChecksumCRC32"]


def unfinished():
    return [one["object"] for one in json.loads(try_cli("health").stdout) if one["code"] == "RESTORE_UNFINISHED"]


def content(bucket):
    """All versions and delete markers, without their ids."""
    versions, markers = [], []
    for page in s3.get_paginator("list_object_versions").paginate(Bucket=bucket):
        markers += [(one["Key"], one["LastModified"], one["IsLatest"]) for one in page.get("DeleteMarkers", [])]
        for one in page.get("Versions", []):
            at = {"Bucket": bucket, "Key": one["Key"], "VersionId": one["VersionId"], **(SEALED if "sealed" in one["Key"] else {})}
            got = s3.get_object(**at, ChecksumMode="ENABLED")
            # boto3 does not encode a customer's key for this call.
            parts = "sealed" in one["Key"] or s3.get_object_attributes(**at, ObjectAttributes=["ObjectParts"]).get("ObjectParts")
            versions.append((one["Key"], one["IsLatest"], [got.get(name) for name in SHOWN], parts, hash(got["Body"].read())))
    return versions, markers


class Backups(OwnBuckets):
    def setUp(self):
        super().setUp()
        self.repository = pathlib.Path(tempfile.mkdtemp(dir=os.environ["HOME"]))
        # A repository without points.
        (self.repository / ".xsan").mkdir()
        (self.repository / ".xsan" / os.urandom(6).hex()).touch()
        self.place = ["--repository", str(self.repository)]

    def save(self, *options):
        return cli("backup", "create", f"{self.bucket}/", *self.place, *options)[0]

    def fails(self, number, *words, **options):
        done = try_cli("backup", *words, **options)
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertRegex(done.stderr, rf'"(code|number)": {number}\b')

    def upload(self, key, sizes, **options):
        at = {"Bucket": self.bucket, "Key": key, **options}
        at["UploadId"] = s3.create_multipart_upload(**at, ChecksumAlgorithm="CRC32")["UploadId"]
        parts = []
        for number, size in zip([2, 5, 9], sizes):
            part = s3.upload_part(**at, PartNumber=number, Body=random.randbytes(size), ChecksumAlgorithm="CRC32")
            parts.append({"PartNumber": number, "ETag": part["ETag"], "ChecksumCRC32": part["ChecksumCRC32"]})
        s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})

    def test_each_point_has_its_versions(self):
        s3.put_object(**self.at, Body=b"null", ContentType="text/plain", Metadata={"a": "b"})
        s3.put_bucket_versioning(Bucket=self.bucket, VersioningConfiguration={"Status": "Enabled"})
        for key, size in [("a", 5000), ("a", 0), ("é/b c", 2 * MIB + 1), ("sealed-1", 100), ("sealed-2", MIB + 7)]:
            s3.put_object(Bucket=self.bucket, Key=key, Body=random.randbytes(size), **(SEALED if "sealed" in key else {}))
        self.upload("sealed-parts", [5 * MIB + 3, 77], **SEALED)
        self.upload("parts", [5 * MIB, 0])
        self.upload("one-part", [9])
        s3.delete_object(Bucket=self.bucket, Key="never")
        first, before = self.save(), content(self.bucket)
        s3.delete_object(**self.at)
        s3.put_object_tagging(Bucket=self.bucket, Key="parts", Tagging={"TagSet": [{"Key": "x", "Value": "y"}]})
        # Their headers fill more than one page.
        for number in range(160):
            s3.put_object(Bucket=self.bucket, Key="many", Body=str(number).encode(), ContentDisposition="a" * 7000)
        cli("bucket", "set", self.bucket, "--quota", "1MiB")
        second = self.save()
        self.assertEqual(second["base"], first["point"])
        self.assertLess(second["stored_bytes"], 2 * MIB)
        cli("backup", "verify", *self.place)
        cli("backup", "restore", f"{self.bucket}/@{first['point']}", "--name", "first", *self.place)
        cli("backup", "restore", self.bucket, "--name", "second", *self.place)
        self.assertEqual(content("first"), before)
        self.assertEqual(content("second"), content(self.bucket))
        self.assertEqual([cli("bucket", "info", "second")[name] for name in ["quota_bytes", "versioning"]], [MIB, "enabled"])
        self.fails(4, "restore", self.bucket, *self.place)

    def test_rules_come_only_on_request(self):
        s3.create_bucket(Bucket="ruled", ObjectLockEnabledForBucket=True)
        at = {"Bucket": "ruled", "Key": "a"}
        version = s3.put_object(**at, Body=b"1", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=TOMORROW)["VersionId"]
        cli("bucket", "set", "ruled", "--public-read")
        rules = [{"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "x"}, "Expiration": {"Days": 3}}]
        s3.put_bucket_lifecycle_configuration(Bucket="ruled", LifecycleConfiguration={"Rules": rules})
        cli("backup", "create", "s3://ruled", *self.place)
        done = try_cli("backup", "restore", "ruled/", "--name", "rehearsal", *self.place)
        self.assertIn("an access policy, expiry rules, object lock", done.stderr)
        self.refused("AccessDenied", anonymous.get_object, Bucket="rehearsal", Key="a")
        self.assertTrue(cli("bucket", "info", "rehearsal")["is_private"])
        s3.delete_object(Bucket="rehearsal", Key="a", VersionId=s3.head_object(Bucket="rehearsal", Key="a")["VersionId"])
        s3.delete_bucket(Bucket="rehearsal")
        self.fails(2, "restore", "ruled/", "--name", "other", "--with-rules", *self.place)
        s3.delete_object(**at, VersionId=version, BypassGovernanceRetention=True)
        s3.delete_bucket(Bucket="ruled")
        cli("backup", "restore", "ruled/", "--with-rules", *self.place)
        self.assertEqual(anonymous.get_object(**at)["Body"].read(), b"1")
        self.assertEqual(s3.get_object_retention(**at)["Retention"]["RetainUntilDate"], TOMORROW)
        self.assertEqual(s3.get_bucket_lifecycle_configuration(Bucket="ruled")["Rules"], rules)

    def test_a_failed_restore_continues(self):
        for key in "abcd":
            s3.put_object(Bucket=self.bucket, Key=key, Body=random.randbytes(7 * MIB))
        s3.create_bucket(Bucket="beside")
        self.save("beside/")
        part = next(self.repository.glob("*/*.000001"))
        whole = part.read_bytes()
        part.write_bytes(bytes(len(whole)))
        restore = ["restore", self.bucket, "--name", "continued", *self.place]
        self.assertIn("bucket continued lacks the objects of damaged files", try_cli("backup", *restore).stderr)
        self.assertEqual(self.read(Bucket="continued", Key="a"), self.read(Bucket=self.bucket, Key="a"))
        self.assertIn("XSAN-RESTORE-INCOMPLETE", try_cli("backup", "create", "continued/", *self.place).stderr)
        self.until(lambda: unfinished() == ["bucket continued"], "health is silent")
        # The two points have the same id.
        self.fails(340, "restore", "beside/", "--name", "continued", *self.place)
        s3.put_object(Bucket="continued", Key="d", Body=b"newer")
        part.write_bytes(whole)
        self.assertIn("except for 1 keys", try_cli("backup", *restore).stderr)
        self.assertEqual(content("continued")[0][:-1], content(self.bucket)[0][:-1])
        self.assertEqual(self.read(Bucket="continued", Key="d"), b"newer")
        self.until(lambda: not unfinished(), "the finding stays")

    def test_a_restore_of_release_0_4_continues(self):
        s3.put_object(**self.at, Body=b"1")
        self.save()
        (point,) = cli("backup", "list", *self.place)["points"]
        s3.create_bucket(Bucket="earlier")
        s3.put_object(Bucket="earlier", Key=f"XSAN-RESTORE-INCOMPLETE-{point['point']}", Body=b"")
        cli("backup", "restore", self.bucket, "--name", "earlier", *self.place)
        self.assertEqual(content("earlier"), content(self.bucket))

    def test_a_bucket_that_cannot_take_its_mark_is_deleted_again(self):
        s3.put_object(**self.at, Body=b"1")
        self.save()
        s3.create_bucket(Bucket="tight-full")
        s3.put_object(Bucket="tight-full", Key="a", Body=random.randbytes(4 * MIB))
        cli("quota", "set", "tight-", "--used", "1MiB", "--yes")
        self.until(lambda: try_cli("object", "put", "tight-full/b", __file__).returncode, "the quota does not apply")
        restore = ["restore", self.bucket, "--name", "tight-new", *self.place]
        self.fails(397, *restore)
        self.assertNotIn("tight-new", [one["name"] for one in cli("bucket", "list")])
        cli("quota", "delete", "tight-", "--yes")

    def test_restores_may_overlap_and_keep_null_versions(self):
        s3.put_object(Bucket=self.bucket, Key="XSAN-RESTORE-INCOMPLETE-of-a-client", Body=b"null")
        s3.put_bucket_versioning(Bucket=self.bucket, VersioningConfiguration={"Status": "Enabled"})
        for number in range(200):
            at = {"Bucket": self.bucket, "Key": str(number % 5)}
            s3.put_object(**at, Body=b"same") if number % 3 else s3.delete_object(**at)
        self.save()
        restore = ["backup", "restore", self.bucket, "--name", "twice", *self.place]
        threads = [threading.Thread(target=try_cli, args=restore) for _ in range(3)]
        [thread.start() for thread in threads]
        [thread.join() for thread in threads]
        self.assertEqual(content("twice"), content(self.bucket))
        self.assertEqual(s3.list_object_versions(Bucket="twice", Prefix="XSAN")["Versions"][0]["VersionId"], "null")

    def test_keys_that_clients_replace_are_saved(self):
        keys, stop = [f"{number:02}" for number in range(20)], threading.Event()
        for key in keys:
            s3.put_object(Bucket=self.bucket, Key=key, Body=key.encode())

        def replace():
            while not stop.is_set():
                key = random.choice(keys[:3])
                NODES[1].put_object(Bucket=self.bucket, Key=key, Body=key.encode() * random.choice([1, 3000]))

        writers = [threading.Thread(target=replace) for _ in range(3)]
        [writer.start() for writer in writers]
        try:
            points = [self.save()["point"] for _ in range(4)]
        finally:
            stop.set()
            [writer.join() for writer in writers]
        for point in points:
            cli("backup", "restore", f"{self.bucket}/@{point}", "--name", point, *self.place)
            self.assertEqual([set(self.read(Bucket=point, Key=key)) for key in keys], [set(key.encode()) for key in keys])

    def test_siblings_stay(self):
        cli("bucket", "create", "carts", "--conflicts", "vector")
        for text in ["milk", "bread"]:
            cli("object", "put", "carts/a", "-", input=text)
        cli("backup", "create", "carts", *self.place)
        cli("backup", "restore", "carts", "--name", "carts-new", *self.place)
        tags = [[one["etag"] for one in cli("object", "info", f"{name}/a")["siblings"]] for name in ["carts", "carts-new"]]
        self.assertEqual((len(tags[0]), tags[0]), (2, tags[1]), json.dumps(tags))

    def test_a_wrong_repository_is_refused(self):
        s3.put_object(**self.at, Body=b"1")
        inside = ["--repository", f"s3://{self.bucket}/backups", "--endpoint", ENDPOINTS[0]]
        self.fails(2, "create", self.bucket, *inside, "--new-repository", env=os.environ | dict(zip(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], KEY)))
        old = self.save()["point"]
        self.assertEqual(self.save("--full", "--keep", "1")["deleted"], [old])
        shutil.rmtree(self.repository)
        self.repository.mkdir()
        self.fails(26, "create", self.bucket, *self.place)
