"""Files, over good lines and over those that break."""

import hashlib
import io
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from support import HANG_S, Case, ClusterCase, Relay, serve

import ringfort

DATA = random.Random(1).randbytes(1_500_000)
SHA256 = hashlib.sha256(DATA).hexdigest()

FILE_MIB = int(os.environ.get("RINGFORT_FILE_MIB", "2"))
REFUSED_UPLOADS = int(os.environ.get("RINGFORT_REFUSED_UPLOADS", "1"))
PEAK_RSS_MIB_MAX = 200


class Pipe(io.BytesIO):
    def seekable(self):
        return False


class Slow(io.BytesIO):
    def read(self, size):
        time.sleep(0.05)
        return super().read(size)


class FilesTest(ClusterCase):
    def setUp(self):
        super().setUp()
        self.path = Path(self.enterContext(tempfile.TemporaryDirectory())) / "a.img"
        # The nodes keep the order that a test gives them.
        self.enterContext(mock.patch("ringfort.nodes.Nodes.rank"))
        self.cutting = Relay(self.urls[0])
        self.cutting.cut_after = 600_000

    def content(self, key):
        return b"".join(self.db.read_file("file", key))

    @contextmanager
    def assert_no_copy(self, case):
        with self.subTest(case):
            tracemalloc.start()
            try:
                yield
                _, peak = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()

            self.assertLess(peak, len(DATA) * 2 // 3)

    def test_a_transfer_holds_no_copy_of_the_file(self):
        self.path.write_bytes(DATA)
        file = self.enterContext(self.path.open("rb"))

        # A mutable buffer is copied on purpose, because its owner may change it during the upload.
        for source in (DATA, self.path, file, Pipe(DATA)):
            with self.assert_no_copy(type(source).__name__):
                self.db.put_file("file", "streamed", source, sha256=SHA256)

        with self.assert_no_copy("read_file"):
            self.assertEqual(sum(map(len, self.db.read_file("file", "streamed"))), len(DATA))
        with self.assert_no_copy("download_file"):
            self.db.download_file("file", "streamed", self.path)

    def test_a_bytearray_can_be_resized_after_its_upload(self):
        buffer = bytearray(b"1")

        with self.assertRaises(ringfort.Refused):
            try:
                self.db.put_file("misspelt", "k", buffer)
            finally:
                # The traceback still refers to the upload here.
                buffer.clear()

    def test_a_large_file_is_uploaded_and_downloaded_in_bounded_memory(self):
        signal.alarm(HANG_S + 2 * FILE_MIB)
        script, copy = Path(__file__).with_name("transfer.py"), self.path.with_name("copy")
        with self.path.open("wb") as sparse:
            sparse.truncate(FILE_MIB * 2**20)

        for direction, path in (("upload", self.path), ("download", copy)):
            peak_mib = int(subprocess.check_output([sys.executable, script, direction, self.urls[0], self.token, path]))
            print(f"{direction} of {FILE_MIB} MiB: peak RSS {peak_mib} MiB")
            self.assertLessEqual(peak_mib, PEAK_RSS_MIB_MAX)

        self.assertEqual(copy.stat().st_size, FILE_MIB * 2**20)
        self.db.delete_file("file", "large")

    def test_any_source_and_key_comes_back(self):
        self.path.write_bytes(DATA)
        (behind_a_head := io.BytesIO(b"head" + DATA)).seek(4)
        sources = {"k/../x": DATA, "k/a b+?#%": self.path, "k/pipe": Pipe(DATA), b"k/\xff": behind_a_head}
        for key, source in sources.items():
            stored = self.db.put_file("file", key, source, content_type="text/html", sha256=SHA256)
            self.assertEqual(stored, ringfort.FileInfo(key, len(DATA), SHA256, "text/html"))
            self.assertEqual((self.db.file_info("file", key), self.content(key)), (stored, DATA))
        self.assertEqual([file.key for file in self.db.list_files("file", "k/")], list(sources))
        empty = self.db.put_file("file", "..", b"")
        self.assertEqual(self.db.download_file("file", "..", self.path), empty)
        self.assertEqual((self.content(".."), self.path.read_bytes()), (b"", b""))
        self.assertRaises(ringfort.ConditionFailed, self.db.delete_file, "file", "..", if_match=stored.etag)
        self.db.delete_file("file", "..", if_match=empty.etag)
        self.assertIsNone(self.db.file_info("file", ".."))
        self.assertRaisesRegex(ringfort.Refused, "no_such_key", self.content, "..")
        self.assertRaisesRegex(ringfort.Refused, "no_such_bucket", self.db.file_info, "misspelt", "k")
        for source in ("a path or a text?", io.StringIO("text")):
            self.assertRaises(TypeError, self.db.put_file, "file", "k", source)

    def test_a_refusal_comes_through_a_large_body(self):
        self.db.put_file("file", "taken", b"1")
        self.assertRaisesRegex(ringfort.Refused, "wrong_digest", self.db.put_file, "file", "taken", b"2", sha256=SHA256)
        # The node hangs up long before this source ends.
        self.assertRaises(ringfort.ConditionFailed, self.db.put_file, "file", "taken", Slow(DATA * 20), if_absent=True)
        with self.path.open("w+b") as sparse:
            sparse.truncate(2**30 + 1)
            for _ in range(REFUSED_UPLOADS):
                signal.alarm(HANG_S)
                sparse.seek(0)
                self.assertRaisesRegex(ringfort.Refused, "413", self.db.put_file, "file", "taken", sparse)

    def test_a_long_upload_begins_again_only_if_its_source_can(self):
        urls = [self.cutting.url, self.urls[0]]
        self.assertRaises(ringfort.Unavailable, self.client(urls).put_file, "file", "again", Pipe(DATA * 20))
        stored = self.client(urls, timeout=0.4).put_file("file", "again", Slow(DATA), if_absent=True)
        self.assertEqual(stored.sha256, SHA256)

    def test_a_source_that_shrinks_stores_nothing(self):
        class Shrinking(io.BytesIO):
            def read(self, size):
                return b"" if self.tell() else super().read(size)

        self.assertRaises(OSError, self.db.put_file, "file", "shrunk", Shrinking(DATA))
        self.assertIsNone(self.db.file_info("file", "shrunk"))

    def changing_file(self, offset):
        """Opens a file that gets new bytes at `offset` once its start has been read."""
        self.path.write_bytes(DATA)
        os.utime(self.path, (0, 0))

        class Changing(io.FileIO):
            def read(self, size):
                if self.tell():
                    os.pwrite(self.fileno(), b"new", offset)
                return super().read(size)

        return self.enterContext(Changing(self.path, "r+"))

    def test_a_file_that_is_overwritten_stores_nothing(self):
        self.assertRaisesRegex(OSError, "changed", self.db.put_file, "file", "torn", self.changing_file(0))
        self.assertIsNone(self.db.file_info("file", "torn"))

    def test_a_file_that_grows_is_stored_with_its_first_length(self):
        self.assertEqual(self.db.put_file("file", "grown", self.changing_file(len(DATA))).sha256, SHA256)

    def test_a_condition_that_fails_after_a_lost_answer_is_in_doubt(self):
        relay = Relay(self.urls[0])
        db, relay.lose = self.client(relay.url), 1
        self.assertRaises(ringfort.UnknownOutcome, db.put_file, "file", "lost", DATA, if_absent=True)
        self.assertEqual(self.content("lost"), DATA)

    def test_a_download_resumes_and_never_mixes_versions(self):
        self.db.put_file("file", "cut", DATA)
        for urls in ([self.cutting.url], [self.cutting.url, self.urls[0]]):
            db = self.client(urls)
            self.assertEqual((b"".join(db.read_file("file", "cut")), db.nodes), (DATA, urls[::-1]))
        next(pieces := self.client(self.cutting.url).read_file("file", "cut"))
        self.db.put_file("file", "cut", DATA[::-1])
        self.assertRaises(ringfort.ConditionFailed, list, pieces)

    def test_a_part_is_resumed_or_replaced(self):
        self.db.put_file("file", "part", DATA)
        part, self.cutting.refuse = Path(f"{self.path}.part"), b"Range:"
        hasty = self.client(self.cutting.url, timeout=2)
        self.assertRaises(ringfort.Unavailable, hasty.download_file, "file", "part", self.path)
        self.assertFalse(self.path.exists())
        # This line carries little more than the missing bytes.
        part.write_bytes(DATA[:-1000])
        self.cutting.refuse, self.cutting.cut_after = None, 5000
        self.client(self.cutting.url).download_file("file", "part", self.path)
        for left in (DATA, b"another version", DATA + b"longer"):
            self.path.unlink()
            part.write_bytes(left)
            self.db.download_file("file", "part", self.path)
            self.assertEqual((self.path.read_bytes(), part.exists()), (DATA, False))

    def test_a_wait_ends_with_a_new_version_or_a_delete(self):
        found, pool = None, self.enterContext(ThreadPoolExecutor())
        for body in (b"1", b"2", None):
            known = found and found.etag
            waiting = pool.submit(self.db.wait_for_file, "file", "awaited", known, timeout=60)
            self.assertEqual(self.db.wait_for_file("file", "awaited", known, timeout=0.2), found)
            found = self.db.put_file("file", "awaited", body) if body else self.db.delete_file("file", "awaited")
            self.assertEqual(waiting.result(), found)


class FileAnswersTest(Case):
    def test_a_wrong_rest_is_not_passed_on(self):
        whole = {"ETag": f'"{SHA256}"', "Content-Length": "4"}
        rest = {"ETag": f'"{SHA256}"', "Content-Range": "bytes 2-3/4"}
        for wrong in [
            (200, whole, b"abcd"),
            (200, {}, b"<h1>Sign in</h1>"),
            (206, rest, b""),
            (206, rest | {"ETag": f'"{"0" * 64}"'}, b"CD"),
            (206, rest | {"Content-Encoding": "gzip"}, b"CD"),
        ]:
            url = serve(self, lambda request, wrong=wrong: wrong if "Range" in request.headers else (200, whole, b"ab"))
            pieces = self.client(url, timeout=0.1).read_file("b", "k")
            self.assertEqual(next(pieces), b"ab")
            self.assertRaises(ringfort.Unavailable, next, pieces)

    def test_a_list_goes_on_after_an_empty_page(self):
        first = {"files": [], "next": None, "next_b64": "/w=="}
        last = {"files": [{"key": "k", "size": 1, "sha256": SHA256, "content_type": ""}], "next": None}
        url = serve(
            self, lambda request: (200, {}, json.dumps(last if "after=%FF" in request.path else first).encode())
        )
        self.assertEqual([file.key for file in self.client(url).list_files("b")], ["k"])
