"""The clients of all cases of s3.rs: boto3, requests that no library would send, and xsan-cli.

The environment has ENDPOINTS (one for each node), a key for all buckets, LIMITED_KEY for `limited-*`,
SERVER_PID of the first node's xsan-meta, and XSAN_CLI with the variables that it needs.
"""

import base64
import http.client
import json
import os
import socket
import subprocess
import time
import unittest
import urllib.parse
import zlib

import boto3
from botocore import UNSIGNED
from botocore.auth import HmacV1Auth, S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

ENDPOINTS = os.environ["ENDPOINTS"].split()
KEY = (os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
MIB = 1 << 20
WAIT_S = 120
UNSIGNED_CHUNKS = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"


def client(endpoint=ENDPOINTS[0], key=KEY, signature="s3v4"):
    config = Config(signature_version=signature, retries={"total_max_attempts": 1}, read_timeout=WAIT_S)
    return boto3.client("s3", "us-east-1", endpoint_url=endpoint, config=config,
                        aws_access_key_id=key[0], aws_secret_access_key=key[1])


NODES = [client(endpoint) for endpoint in ENDPOINTS]
s3 = NODES[0]
anonymous = client(ENDPOINTS[-1], signature=UNSIGNED)


def try_cli(*words, **options):
    command = [os.environ["XSAN_CLI"], "--json", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False, **options)


def cli(*words, **options):
    done = try_cli(*words, **options)
    assert done.returncode == 0, (words, done.stdout, done.stderr)
    return json.loads(done.stdout)


def new_client(name, *options):
    key = cli("key", "create", name, *options)
    return client(ENDPOINTS[-1], (key["access_key"], key["secret_key"]))


def crc32(data):
    return base64.b64encode(zlib.crc32(data).to_bytes(4, "big")).decode()


class Signer(S3SigV4Auth):
    """Signs the digest that a case has chosen."""

    def payload(self, request):
        return request.context["digest"]


def signed(method, path, headers, digest="UNSIGNED-PAYLOAD"):
    request = AWSRequest(method, ENDPOINTS[0] + path, {name: str(value) for name, value in headers.items()})
    request.context["digest"] = digest
    Signer(Credentials(*KEY), "s3", "us-east-1").add_auth(request)
    return dict(request.headers)


def signed_v2(method, path, headers):
    request = AWSRequest(method, ENDPOINTS[0] + path, {name: str(value) for name, value in headers.items()})
    HmacV1Auth(Credentials(*KEY)).add_auth(request)
    return dict(request.headers)


def connect():
    address = urllib.parse.urlsplit(ENDPOINTS[0])
    return socket.create_connection((address.hostname, address.port), WAIT_S)


def begin(method, path, headers, body=b""):
    """Sends these bytes as they are, and returns the open connection. Names in other case repeat a header."""
    lines = {"Host": urllib.parse.urlsplit(ENDPOINTS[0]).netloc, **headers}
    head = f"{method} {path} HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in lines.items())
    connection = connect()
    connection.sendall(head.encode("latin-1") + b"\r\n" + body)
    return connection


def reply(connection):
    with connection:
        answer = http.client.HTTPResponse(connection)
        answer.begin()
        answer.body = answer.read()
    answer.outcome = (answer.status, answer.body.partition(b"<Code>")[2].partition(b"<")[0].decode())
    return answer


def send(method, path, body=b"", headers=(), digest="UNSIGNED-PAYLOAD"):
    headers = {"Content-Length": len(body), **dict(headers)}
    return reply(begin(method, path, signed(method, path, headers, digest), body))


def follow(method, url, body=b"", headers=()):
    return reply(begin(method, url.removeprefix(ENDPOINTS[0]), {"Content-Length": len(body), **dict(headers)}, body))


class Cases(unittest.TestCase):
    def refused(self, code, call, **arguments):
        with self.assertRaises(ClientError) as caught:
            call(**arguments)
        self.assertEqual(caught.exception.response["Error"]["Code"], code)

    def read(self, **arguments):
        return NODES[-1].get_object(**{**self.at, **arguments})["Body"].read()

    def until(self, condition, failure):
        deadline = time.monotonic() + WAIT_S
        while not condition():
            self.assertLess(time.monotonic(), deadline, failure)
            time.sleep(0.05)


class OwnBuckets(Cases):
    """Each case has a bucket with its name."""

    def setUp(self):
        self.bucket = self._testMethodName.replace("_", "-")[:63].rstrip("-")
        self.at = {"Bucket": self.bucket, "Key": "a"}
        self.path = f"/{self.bucket}/a"
        s3.create_bucket(Bucket=self.bucket)
