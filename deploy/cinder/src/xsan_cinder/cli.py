"""Runs `xsan-cli --json`, and turns its errors into exceptions."""

import enum
import json
import logging
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from subprocess import DEVNULL
from typing import Any

LOG = logging.getLogger(__name__)

# The program has shorter limits of its own. This one only ends a program that hangs.
COMMAND_SECONDS_MAX = 300
RETRY_SECONDS_MAX = 30
RETRY_PAUSE_SECONDS = 0.1


class Code(enum.IntEnum):
    """The error numbers that the driver acts on. docs/errors/README.md has all."""

    NOT_FOUND = 3
    ALREADY_EXISTS = 4
    TIMEOUT = 5
    BUSY = 6
    DENIED = 131
    VOLUME_NOT_FOUND = 304
    VOLUME_EXISTS = 305
    VOLUME_ATTACHED = 306
    HAS_SNAPSHOTS = 314
    HAS_CLONES = 315
    SNAPSHOT_LATE = 316
    VOLUME_MOVING = 320
    DATA_SHARED = 321
    TASK_RUNNING = 339
    TASK_ENDED = 343


MISSING = (Code.NOT_FOUND, Code.VOLUME_NOT_FOUND)
IN_USE = (Code.VOLUME_ATTACHED, Code.HAS_SNAPSHOTS, Code.HAS_CLONES, Code.TASK_RUNNING)


class XsanError(Exception):
    """A failed step. `number` is None unless the error comes from XSAN."""

    def __init__(self, message: str, number: int | None = None) -> None:
        super().__init__(message)
        self.number = number


@contextmanager
def ignoring(*codes: Code) -> Iterator[None]:
    """Leaves the block without an error if it fails with one of these numbers."""
    try:
        yield
    except XsanError as error:
        if error.number not in codes:
            raise


def parse_error(status: int, stderr: str) -> XsanError:
    # Notes in plain text may precede the JSON, which begins with a line of its own.
    text = "\n" + stderr
    try:
        error = json.loads(text[text.rindex("\n{\n") :])["error"]
        return XsanError(f"error {error['number']} {error['name']}: {error['message']}; {error['remedy']}", error["number"])
    except (ValueError, KeyError):
        return XsanError(f"xsan-cli ended with status {status}: {stderr.strip()}")


class Cli:
    """The program, with the options that select a cluster and a user."""

    def __init__(self, program: str = "xsan-cli", address: str | None = None, credentials: str | None = None) -> None:
        self._command = [program, "--json"]
        if address:
            self._command += ["--address", address]
        if credentials:
            self._command += ["--credentials", credentials]

    def run(self, *words: str) -> Any:
        """Returns the output of a command."""
        deadline = time.monotonic() + RETRY_SECONDS_MAX
        while True:
            try:
                return self._run_once(words)
            except XsanError as error:
                # A volume is busy during each snapshot. That is common for an image, of which many clones are made at once.
                if error.number not in (Code.BUSY, Code.SNAPSHOT_LATE) or time.monotonic() > deadline:
                    raise
            time.sleep(RETRY_PAUSE_SECONDS)

    def _run_once(self, words: tuple[str, ...]) -> Any:
        LOG.debug("xsan-cli %s", " ".join(words))
        try:
            command = [*self._command, *words]
            done = subprocess.run(command, stdin=DEVNULL, capture_output=True, timeout=COMMAND_SECONDS_MAX, check=False)
            if done.returncode != 0:
                raise parse_error(done.returncode, done.stderr.decode(errors="replace"))
            return json.loads(done.stdout)
        except (OSError, ValueError, subprocess.TimeoutExpired) as error:
            raise XsanError(f"xsan-cli {' '.join(words)}: {error}") from error

    def pipe(self, writer: list[str], reader: list[str]) -> None:
        """Runs two commands, of which the second reads the output of the first. They have no time limit."""
        LOG.debug("xsan-cli %s | xsan-cli %s", " ".join(writer), " ".join(reader))
        try:
            # Under eventlet, a pipe of `Popen` does not block, which the reader would see as an error.
            ends = os.pipe()
            # The writer's notes go to a file, because a pipe could fill and block it.
            with open(ends[0], "rb") as source, open(ends[1], "wb") as sink, tempfile.TemporaryFile() as notes:
                with subprocess.Popen([*self._command, *writer], stdin=DEVNULL, stdout=sink, stderr=notes) as first:
                    # Each program learns of the other's end only if this process has closed that end too.
                    sink.close()
                    with source:
                        second = subprocess.run([*self._command, *reader], stdin=source, capture_output=True, check=False)
                notes.seek(0)
                results = [(first.returncode, notes.read()), (second.returncode, second.stderr)]
        except OSError as error:
            raise XsanError(f"xsan-cli {' '.join(writer)}: {error}") from error
        # The failure of one also ends the other, so either message may have the cause.
        errors = [str(parse_error(status, text.decode(errors="replace"))) for status, text in results if status != 0]
        if errors:
            raise XsanError(" / ".join(errors))
