"""Who may make which call, in a secure cluster. TENANT_KEY is that of the user `web`, whose prefix is `web-`."""

import datetime
import io
import json
import os
import pathlib
import re
from concurrent.futures import ThreadPoolExecutor

from botocore import xform_name
from botocore.exceptions import ClientError

from common import ENDPOINTS, Cases, anonymous, cli, client, new_client, s3, try_cli

CALLS_RS = pathlib.Path(__file__).parents[4] / "services/s3/src/calls.rs"
TOMORROW = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(1)
KEY, UPLOAD, TAGS = {"Key": "a"}, {"Key": "a", "UploadId": None}, {"Tagging": {"TagSet": [{"Key": "a", "Value": "b"}]}}
SOURCE = {"CopySource": "public-source/a"}
NO_RIGHTS = json.dumps({"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::*/never"}})
EXPIRY = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
AES = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}

# The action of each call about a bucket, by the documentation of AWS, and its arguments.
CALLS = {
    "GetObject": ("GetObject", KEY),
    "HeadObject": ("GetObject", KEY),
    "GetObjectAttributes": ("GetObject", KEY | {"ObjectAttributes": ["ETag"]}),
    "PutObject": ("PutObject", KEY),
    "CopyObject": ("PutObject", KEY | SOURCE),
    "DeleteObject": ("DeleteObject", KEY),
    "DeleteObjects": ("DeleteObject", {"Delete": {"Objects": [KEY]}}),
    "GetObjectTagging": ("GetObjectTagging", KEY),
    "PutObjectTagging": ("PutObjectTagging", KEY | TAGS),
    "DeleteObjectTagging": ("DeleteObjectTagging", KEY),
    "GetObjectAcl": ("GetObjectAcl", KEY),
    "PutObjectAcl": ("PutObjectAcl", KEY | {"ACL": "private"}),
    "GetObjectRetention": ("GetObjectRetention", KEY),
    "PutObjectRetention": ("PutObjectRetention", KEY | {"Retention": {"Mode": "GOVERNANCE", "RetainUntilDate": TOMORROW}}),
    "GetObjectLegalHold": ("GetObjectLegalHold", KEY),
    "PutObjectLegalHold": ("PutObjectLegalHold", KEY | {"LegalHold": {"Status": "ON"}}),
    "CreateMultipartUpload": ("PutObject", KEY),
    "UploadPart": ("PutObject", UPLOAD | {"PartNumber": 1}),
    "UploadPartCopy": ("PutObject", UPLOAD | SOURCE | {"PartNumber": 1}),
    "CompleteMultipartUpload": ("PutObject", UPLOAD | {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": "1"}]}}),
    "AbortMultipartUpload": ("AbortMultipartUpload", UPLOAD),
    "ListParts": ("ListMultipartUploadParts", UPLOAD),
    "ListMultipartUploads": ("ListBucketMultipartUploads", {}),
    "ListObjects": ("ListBucket", {}),
    "ListObjectsV2": ("ListBucket", {}),
    "HeadBucket": ("ListBucket", {}),
    "ListObjectVersions": ("ListBucketVersions", {}),
    "DeleteBucket": ("DeleteBucket", {}),
    "PutBucketVersioning": ("PutBucketVersioning", {"VersioningConfiguration": {"Status": "Enabled"}}),
    "PutBucketTagging": ("PutBucketTagging", TAGS),
    "DeleteBucketTagging": ("PutBucketTagging", {}),
    "GetBucketCors": ("GetBucketCORS", {}),
    "PutBucketCors": ("PutBucketCORS", {"CORSConfiguration": {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]}}),
    "DeleteBucketCors": ("PutBucketCORS", {}),
    "GetBucketLifecycleConfiguration": ("GetLifecycleConfiguration", {}),
    "PutBucketLifecycleConfiguration": ("PutLifecycleConfiguration", {"LifecycleConfiguration": {"Rules": [EXPIRY]}}),
    "DeleteBucketLifecycle": ("PutLifecycleConfiguration", {}),
    "PutBucketAcl": ("PutBucketAcl", {"ACL": "private"}),
    "PutBucketPolicy": ("PutBucketPolicy", {"Policy": NO_RIGHTS}),
    "GetPublicAccessBlock": ("GetBucketPublicAccessBlock", {}),
    "PutPublicAccessBlock": ("PutBucketPublicAccessBlock", {"PublicAccessBlockConfiguration": {"BlockPublicAcls": True}}),
    "DeletePublicAccessBlock": ("PutBucketPublicAccessBlock", {}),
    "PutBucketOwnershipControls": ("PutBucketOwnershipControls", {"OwnershipControls": {"Rules": [{"ObjectOwnership": "ObjectWriter"}]}}),
    "DeleteBucketOwnershipControls": ("PutBucketOwnershipControls", {}),
    "GetObjectLockConfiguration": ("GetBucketObjectLockConfiguration", {}),
    "PutObjectLockConfiguration": ("PutBucketObjectLockConfiguration", {"ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled"}}),
    "GetBucketEncryption": ("GetEncryptionConfiguration", {}),
    "PutBucketEncryption": ("PutEncryptionConfiguration", {"ServerSideEncryptionConfiguration": {"Rules": [AES]}}),
    "DeleteBucketEncryption": ("PutEncryptionConfiguration", {}),
    "GetBucketNotificationConfiguration": ("GetBucketNotification", {}),
    "PutBucketNotificationConfiguration": ("PutBucketNotification", {"NotificationConfiguration": {}}),
    "GetBucketReplication": ("GetReplicationConfiguration", {}),
    "DeleteBucketReplication": ("PutReplicationConfiguration", {}),
    "GetBucketAccelerateConfiguration": ("GetAccelerateConfiguration", {}),
    **{name: (name, {}) for name in [
        "GetBucketLocation", "GetBucketVersioning", "GetBucketTagging", "GetBucketAcl", "GetBucketPolicy", "DeleteBucketPolicy",
        "GetBucketPolicyStatus", "GetBucketOwnershipControls", "GetBucketWebsite", "DeleteBucketWebsite", "GetBucketLogging",
        "GetBucketRequestPayment"]},
}


def set_policy(bucket, effect="Allow", **elements):
    """Through another node than the calls that follow, which therefore has old settings."""
    statement = {"Effect": effect, "Principal": "*", "Resource": "*", **elements}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


def may(call, **arguments):
    try:
        return not call(**arguments).get("Errors")
    except ClientError as error:
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        assert status not in [500, 503], error
        return status != 403


class Rights(Cases):
    @classmethod
    def setUpClass(cls):
        cls.senders = {
            "writer": new_client("writer", "--with-tenants"),
            "reader": new_client("reader", "--read-only"),
            "other": new_client("other", "--buckets", "other-*"),
            "tenant": client(ENDPOINTS[-1], os.environ["TENANT_KEY"].split()),
            "anonymous": anonymous,
        }

    def who_may(self, name, **arguments):
        return {who for who, sender in self.senders.items() if may(getattr(sender, xform_name(name)), **arguments)}

    def test_every_call_for_every_sender(self):
        def check(name):
            (action, arguments), bucket = CALLS[name], name.lower()
            s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
            s3.delete_public_access_block(Bucket=bucket)
            s3.put_object(Bucket=bucket, **KEY)
            if "UploadId" in arguments:
                arguments = arguments | {"UploadId": s3.create_multipart_upload(Bucket=bucket, **KEY)["UploadId"]}
            own = {"writer", "reader"} if action.startswith(("Get", "List")) else {"writer"}
            for elements, expected in [
                (None, own),
                ({"NotAction": f"s3:{action}"}, own),
                ({"Action": f"s3:{action}", "Principal": {"AWS": ["other", "arn:aws:iam::absent:root"]}}, own | {"other"}),
                ({"Action": f"s3:{action}"}, {"writer", "reader", "other", "anonymous"}),
                ({"effect": "Deny", "Action": f"s3:{action}", "Principal": {"AWS": "writer"}}, own - {"writer"}),
            ]:
                allowed = set()
                for who, sender in self.senders.items():
                    # The call before may have replaced it.
                    if elements and (who == "writer" or "Policy" in name):
                        set_policy(bucket, **elements)
                    if may(getattr(sender, xform_name(name)), Bucket=bucket, **arguments):
                        allowed.add(who)
                self.assertEqual(allowed, expected, (name, elements))

        served = set(re.findall(r"\((\w+)Input\)", CALLS_RS.read_text()))
        self.assertEqual(served, CALLS.keys() | {"ListBuckets", "CreateBucket"})
        s3.create_bucket(Bucket="public-source")
        s3.delete_public_access_block(Bucket="public-source")
        s3.put_object(Bucket="public-source", **KEY, ACL="public-read")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(check, CALLS))
        self.assertEqual(self.who_may("ListBuckets"), self.senders.keys() - {"anonymous"})
        self.assertEqual(self.who_may("CreateBucket", Bucket="new"), {"writer"})
        self.assertEqual(self.who_may("CreateBucket", Bucket="web-new"), {"writer", "tenant"})
        self.assertEqual(self.who_may("HeadBucket", Bucket="missing"), {"writer", "reader"})

    def test_a_new_bucket_is_private_until_it_is_shared(self):
        """A bucket that `bucket info` called private answered an anonymous GET, after an upload with a public ACL."""

        def access(bucket):
            info = cli("bucket", "info", bucket)
            return info["is_private"], info["is_public"]

        cli("bucket", "create", "by-cli")
        s3.create_bucket(Bucket="by-s3")
        for bucket in ["by-cli", "by-s3"]:
            at = {"Bucket": bucket, **KEY}
            self.refused("AccessDenied", s3.put_object, **at, ACL="public-read")
            # The first change stores the settings.
            s3.put_bucket_tagging(Bucket=bucket, **TAGS)
            self.refused("AccessDenied", lambda bucket=bucket: set_policy(bucket, Action="s3:GetObject"))
            switches = s3.get_public_access_block(Bucket=bucket)["PublicAccessBlockConfiguration"]
            self.assertEqual((list(switches.values()), access(bucket)), ([True] * 4, (True, False)))
            cli("bucket", "set", bucket, "--allow-public")
            s3.put_object(**at, ACL="public-read")
            self.assertEqual((may(anonymous.get_object, **at), access(bucket)), (True, (False, False)))
        self.refused("InvalidBucketAclWithBlockPublicAccessError", s3.create_bucket, Bucket="listed", ACL="public-read")
        self.refused("404", s3.head_bucket, Bucket="listed")
        s3.create_bucket(Bucket="earlier")
        cli("cluster", "set", "public-access", "allow-new")
        s3.create_bucket(Bucket="listed", ACL="public-read")
        self.refused("NoSuchPublicAccessBlockConfiguration", s3.get_public_access_block, Bucket="listed")
        cli("cluster", "set", "public-access", "allow")
        s3.create_bucket(Bucket="later")
        self.assertEqual([access(name) for name in ["earlier", "listed", "later"]], [(True, False), (False, True), (True, False)])

    def test_a_new_key_reaches_a_tenant_only_on_request(self):
        """`key create` without options gave the buckets of all tenants."""
        at = {"Bucket": "web-own", **KEY}
        self.senders["tenant"].create_bucket(Bucket="web-own")
        self.senders["tenant"].put_object(**at)
        for name, options, reaches in [("plain", [], False), ("wide", ["--buckets", "w*"], False),
                                       ("named", ["--buckets", "web-*"], True), ("every", ["--with-tenants"], True)]:
            key = new_client(name, *options)
            is_listed = "web-own" in [bucket["Name"] for bucket in key.list_buckets()["Buckets"]]
            found = [is_listed, may(key.get_object, **at), may(key.create_bucket, Bucket=f"web-{name}")]
            self.assertEqual(found, [reaches] * 3, name)

    def test_rules_without_effect_are_refused(self):
        for bucket in ["slips", "web-slips"]:
            s3.create_bucket(Bucket=bucket)
        for tenant in ["web-key", "arn:aws:iam::web:root"]:
            grant = {"Action": "s3:GetObject", "Principal": {"AWS": tenant}}
            self.refused("MalformedPolicy", lambda grant=grant: set_policy("slips", **grant))
            set_policy("slips", "Deny", **grant)
            set_policy("web-slips", **grant)
        self.refused("MalformedPolicy", lambda: set_policy("slips", "Deny", Action="s3:DeleteObject", Resource="arn:aws:s3:::slips"))

    def test_a_stored_grant_without_effect_is_a_finding(self):
        def findings():
            return [one for one in json.loads(try_cli("health").stdout) if one["code"] == "BUCKET_RULE_FLAWED"]

        s3.create_bucket(Bucket="void")
        set_policy("void", Action="s3:GetObject", Principal={"AWS": "web-later"})
        cli("key", "create", "web-later", env=os.environ | {"XSAN_CREDENTIALS": os.environ["TENANT_CREDENTIALS"]})
        self.until(findings, "health is silent")
        [finding] = findings()
        self.assertEqual(finding["object"], "bucket void")
        self.assertIn('"web-later" belongs to a tenant', finding["message"])
        s3.delete_bucket_policy(Bucket="void")
        self.until(lambda: not findings(), "the finding stays")

    def test_keys_with_the_policies_of_manuals(self):
        """The statements have the form of those in the manuals of Loki and Velero."""

        def create(name, *statements, options=()):
            text = json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **one} for one in statements]}, indent=4)
            return try_cli("key", "create", name, "--access-policy", "/dev/stdin", *options, input=text)

        def sender(name, *statements):
            key = json.loads(create(name, *statements).stdout)
            return client(ENDPOINTS[-1], (key["access_key"], key["secret_key"]))

        objects = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"]
        of_loki = {"Sid": "LokiStorage", "Principal": {"AWS": ["arn:aws:iam::123456789012"]},
                   "Action": ["s3:ListBucket", *objects], "Resource": ["arn:aws:s3:::loki", "arn:aws:s3:::loki/*"]}
        senders = {
            "loki": sender("loki", of_loki),
            "velero": sender(
                "velero",
                {"Action": ["ec2:DescribeVolumes", "ec2:CreateSnapshot"], "Resource": "*"},
                {"Action": [*objects, "s3:PutObjectTagging", "s3:AbortMultipartUpload", "s3:ListMultipartUploadParts"],
                 "Resource": ["arn:aws:s3:::velero/*"]},
                {"Action": ["s3:ListBucket"], "Resource": ["arn:aws:s3:::velero"]}),
        }
        for name in senders:
            s3.create_bucket(Bucket=name)
        for (name, own), other in zip(senders.items(), reversed(senders)):
            own.upload_fileobj(io.BytesIO(bytes(9 << 20)), name, "a")
            own.copy_object(Bucket=name, Key="b", CopySource=f"{name}/a")
            self.assertEqual(own.head_object(Bucket=name, Key="b")["ContentLength"], 9 << 20)
            self.assertTrue(may(own.delete_objects, Bucket=name, Delete={"Objects": [{"Key": "b"}]}))
            self.refused("NoSuchKey", own.get_object, Bucket=name, Key="b")
            self.assertEqual(own.list_objects_v2(Bucket=name)["KeyCount"], 1)
            self.assertEqual([bucket["Name"] for bucket in own.list_buckets()["Buckets"]], [name])
            for call, (action, arguments) in CALLS.items():
                if "UploadId" not in arguments:
                    self.assertFalse(may(getattr(own, xform_name(call)), Bucket=other, **arguments), call)
                    if "Object" not in action and action != "ListBucket":
                        self.assertFalse(may(getattr(own, xform_name(call)), Bucket=name, **arguments), call)
            self.assertEqual([may(own.create_bucket, Bucket=name), may(own.head_bucket, Bucket="missing")], [False, False])
            self.refused("AccessDenied", own.copy_object, Bucket=name, Key="c", CopySource=f"{other}/a")
        maker = sender("maker", {"Action": "s3:CreateBucket", "Resource": "arn:aws:s3:::made-*"})
        self.refused("AccessDenied", maker.create_bucket, Bucket="made-a", ObjectLockEnabledForBucket=True)
        self.refused("404", s3.head_bucket, Bucket="made-a")
        maker.create_bucket(Bucket="made-a")
        [listed] = [key for key in cli("key", "list") if key["name"] == "loki"]
        self.assertEqual(json.loads(listed["access_policy"])["Statement"], [{"Effect": "Allow", **of_loki}])
        self.assertIn('key narrow', create("narrow", of_loki, options=["--buckets", "other-*"]).stderr.replace('\\"', ""))
        self.assertIn("is empty", try_cli("key", "create", "empty", "--access-policy", "/dev/null").stderr)

    def test_acls_conditions_and_switches(self):
        at, own, everyone = {"Bucket": "site", **KEY}, {"writer", "reader"}, {"writer", "reader", "other", "anonymous"}
        s3.create_bucket(Bucket="site")
        cli("bucket", "set", "site", "--allow-public")
        s3.put_object(**at, ACL="authenticated-read")
        self.assertEqual(self.who_may("GetObject", **at), own | {"other"})
        s3.put_object_acl(**at, ACL="public-read")
        self.assertEqual(self.who_may("GetObject", **at), everyone)
        self.assertEqual(self.who_may("GetObject", Bucket="site", Key="missing"), own)
        self.assertFalse(cli("bucket", "set", "site", "--private")["is_public"])
        self.assertEqual(self.who_may("GetObject", **at), own)
        self.refused("AccessDenied", s3.put_object, **at, ACL="public-read")
        self.assertTrue(cli("bucket", "set", "site", "--public-read")["is_public"])
        self.assertEqual((self.who_may("GetObject", **at), self.who_may("ListObjects", Bucket="site")), (everyone, own))
        self.refused("InvalidRequest", anonymous.get_object, **at, ResponseContentType="text/html")
        cli("cluster", "set", "public-access", "block")
        self.until(lambda: self.who_may("GetObject", **at) == own, "the cluster does not block")
        self.assertIn("public-access allow", try_cli("bucket", "set", "site", "--public-read").stderr)
        cli("cluster", "set", "public-access", "allow")
        set_policy("site", Action="s3:GetObject", Condition={"StringEquals": {"s3:ExistingObjectTag/a": "b"}})
        self.assertEqual(self.who_may("GetObject", **at), own)
        s3.put_object_tagging(**at, **TAGS)
        self.until(lambda: self.who_may("GetObject", **at) == everyone, "the cluster still blocks")
        s3.delete_public_access_block(Bucket="site")
        s3.put_object_acl(**at, ACL="private")
        set_policy("site", Action="s3:ListBucket", Condition={"StringLike": {"s3:prefix": "open/*"}})
        self.assertEqual([self.who_may("GetObject", Bucket="site", Key=key) for key in ["open/missing", "missing"]], [everyone, own])
        self.senders["other"].create_bucket(Bucket="other-1")
        set_policy("site", "Deny", Action="s3:*", Condition={"Bool": {"aws:SecureTransport": "true"}})
        self.assertEqual(self.who_may("CopyObject", Bucket="other-1", **KEY, CopySource=at), set())
        self.refused("AccessDenied", s3.delete_bucket_policy, Bucket="site")
        cli("bucket", "set", "site", "--remove-access-policy")
        self.assertEqual(self.who_may("CopyObject", Bucket="other-1", **KEY, CopySource=at), {"writer"})
        self.refused("MalformedPolicy", lambda: set_policy("site", Action="s3:*", Condition={"Bool": {"aws:MultiFactorAuthPresent": "true"}}))
