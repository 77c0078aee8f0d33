"""The memory and the space of one node."""

import contextlib
import http.client
import io
import itertools
import os
import random
import re
import time
import types
from concurrent.futures import ThreadPoolExecutor

from common import ENDPOINTS, MIB, Cases, begin, reply, s3, send, signed


class OneNode(Cases):
    """The node has a device of 256 MiB, and the bucket `one`."""

    at = types.MappingProxyType({"Bucket": "one", "Key": "a"})

    def peak_bytes(self):
        with open(f"/proc/{os.environ['SERVER_PID']}/status") as status:
            return int(re.search(r"VmHWM:\s*(\d+) kB", status.read())[1]) << 10

    def test_a_bucket_that_needs_more_nodes(self):
        """With 503, clients would retry."""
        self.refused("InvalidRequest", s3.create_bucket, Bucket="three")

    def test_stalled_downloads_share_bounded_memory(self):
        """Each once held 5 MiB."""
        data = random.Random(4).randbytes(12 * MIB + 3)
        s3.upload_fileobj(io.BytesIO(data), **self.at)
        before = self.peak_bytes()
        with contextlib.ExitStack() as stalled:
            for _ in range(120):
                answer = http.client.HTTPResponse(stalled.enter_context(begin("GET", "/one/a", signed("GET", "/one/a", {}))))
                stalled.enter_context(answer).begin()
                self.assertEqual(answer.read(1), data[:1])
            self.assertTrue(self.read(Range="bytes=7-") == data[7:])
            s3.copy_object(Bucket="one", Key="copy", CopySource=dict(self.at))
            self.assertTrue(self.read(Key="copy") == data)
            self.assertTrue(answer.read() == data[1:])
        grown_mib = (self.peak_bytes() - before) // MIB
        print(f"120 stalled downloads took {grown_mib} MiB")
        self.assertLess(grown_mib, 300)

    def test_slow_uploads_delay_nobody(self):
        """200 of them once held all memory, and the node refused other large puts."""
        data, step = random.Random(6).randbytes(MIB + 7), 40 << 10
        with contextlib.ExitStack() as all_slow:
            headers = signed("PUT", "/one/b", {"Content-Length": len(data)})
            slow = [all_slow.enter_context(begin("PUT", "/one/b", headers)) for _ in range(200)]
            for start in range(0, 3 * step, step):
                for connection in slow:
                    connection.sendall(data[start:start + step])
                s3.put_object(**self.at, Body=data * 3)
                time.sleep(0.6)
            for connection in [slow[0], slow[-1]]:
                connection.sendall(data[3 * step:])
                self.assertEqual(reply(connection).status, 200)
                self.assertTrue(self.read(Key="b") == data)
        self.assertTrue(self.read() == data * 3)

    def test_the_cluster_is_full(self):
        def put(key):
            answer = send("PUT", f"/one/{key}", data)
            self.assertIn(answer.outcome, [(200, ""), (507, "InsufficientStorage")])
            return answer.status == 200

        data = random.Random(5).randbytes(16 * MIB)
        upload = self.at | {"UploadId": s3.create_multipart_upload(**self.at)["UploadId"]}
        count = next(key for key in range(17) if not put(key))
        self.refused("InsufficientStorage", s3.put_object, Bucket="one", Key="0", Body=data[::-1] * 2)
        self.refused("InsufficientStorage", s3.upload_part, **upload, PartNumber=1, Body=data * 2)
        self.refused("NoSuchKey", self.read, Key=str(count))
        self.assertTrue(self.read(Key="0") == data)
        objects = [{"Key": str(key)} for key in range(count)]
        self.assertEqual(s3.delete_objects(Bucket="one", Delete={"Objects": objects})["Deleted"], objects)
        self.until(lambda: put("again"), "the space is not free")


class SmallObjects(Cases):
    """The same node, which small objects fill."""

    at = OneNode.at

    def fill(self, name, size):
        """Returns the keys that fit."""
        def put(first):
            with contextlib.closing(http.client.HTTPConnection(ENDPOINTS[0].removeprefix("http://"))) as connection:
                for number in itertools.count(first, 32):
                    connection.request("PUT", f"/one/{name}{number}", data)
                    answer = connection.getresponse()
                    answer.read()
                    if answer.status != 200:
                        self.assertEqual(answer.status, 507)
                        return [f"{name}{number}" for number in range(first, number, 32)]

        data = random.Random(size).randbytes(size)
        with ThreadPoolExecutor(32) as pool:
            return [key for keys in pool.map(put, range(32)) for key in keys]

    def delete(self, keys):
        for start in range(0, len(keys), 1000):
            objects = [{"Key": key} for key in keys[start:start + 1000]]
            self.assertNotIn("Errors", s3.delete_objects(Bucket="one", Delete={"Objects": objects, "Quiet": True}))

    def test_deleted_space_is_used_again(self):
        """The space of objects in the database stayed in use, and so did the gaps between others."""
        # Requests without signatures are several times cheaper for Python.
        s3.delete_public_access_block(Bucket="one")
        s3.put_bucket_acl(Bucket="one", ACL="public-read-write")
        ballast = [f"ballast{number}" for number in range(6)]
        for key in ballast:
            s3.put_object(Bucket="one", Key=key, Body=random.Random(7).randbytes(16 * MIB))
        tiny = self.fill("tiny", 4000)
        self.delete(tiny)
        large = random.Random(8).randbytes(len(tiny) * 4000 // 2)
        self.until(lambda: send("PUT", "/one/large", large).status == 200, "the database has kept its space")
        self.delete(["large"])
        small = []
        self.until(lambda: small.extend(self.fill(f"small{len(small)}-", 12 << 10)) or len(small) * (12 << 10) > len(large), "no space")
        self.delete(small[::2])
        again = []
        self.until(lambda: again.extend(self.fill(f"again{len(again)}-", 12 << 10)) or len(again) > len(small) * 0.4, "the gaps are not used")
        print(f"{len(tiny)} objects of 4,000 bytes, {len(small)} of 12 KiB, and {len(again)} in the place of half of these")
        for key in small[1::2][::20] + again[::20]:
            self.assertTrue(self.read(Key=key) == random.Random(12 << 10).randbytes(12 << 10), key)


class SlowDownload(Cases):
    at = OneNode.at

    def test_a_client_is_served_while_it_reads(self):
        """The socket takes no data for minutes. The server once took that for a client that does not read."""
        data = random.Random(9).randbytes(20 * MIB)
        s3.put_object(**self.at, Body=data)
        body, read = s3.get_object(**self.at)["Body"], b""
        for _ in range(65):
            read += body.read(8 << 10)
            time.sleep(1)
        self.assertTrue(read + body.read() == data)
