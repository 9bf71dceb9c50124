#!/usr/bin/env python3
"""Compares the durable writes of etcd and Regent on disks and a network like those of a cloud. Needs root and FUSE.

    just bench-cloud --regent target/release/regent --rounds 5

Creates three limited disks for each limit, and runs the load generator on them. Unknown arguments go to the generator.
Each disk is ext4 on a loop device, whose file this script serves through FUSE. So the limit is below the file system,
and covers its journal too. benches/load/README.md explains the method.
"""

import argparse
import contextlib
import errno
import mmap
import multiprocessing
import os
import signal
import stat
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TARGET = Path(__file__).resolve().parent / "load/target"
MEMBERS = 3
DISK_BYTES = 4 << 30
MAX_WRITE_BYTES = 256 << 10  # A larger write counts as several.
# Operations, flags and messages of <linux/fuse.h>, version 7.28.
GETATTR, OPEN, READ, WRITE, INIT, INTERRUPT = 3, 14, 15, 16, 26, 36
BIG_WRITES, MAX_PAGES, DIRECT_IO = 1 << 5, 1 << 22, 1
IN_HEADER, OUT_HEADER = struct.Struct("=4xIQ24x"), struct.Struct("=IiQ")
READ_OR_WRITE_IN = struct.Struct("=8xQI20x")
FIXED_REPLIES = {
    INIT: struct.pack(
        "=II4xI4xI4xH34x", 7, 28, BIG_WRITES | MAX_PAGES, MAX_WRITE_BYTES, MAX_WRITE_BYTES // mmap.PAGESIZE
    ),
    GETATTR: struct.pack("=16xQQ44xII20x", 1, DISK_BYTES, stat.S_IFREG | 0o600, 1),
    OPEN: struct.pack("=8xI4x", DIRECT_IO),
}


def serve(fuse, limit, counter):
    """Serves one file from memory until it is unmounted. Spaces its writes evenly, and counts them in `counter`."""
    os.setpgrp()  # Ctrl-C must not stop a disk that is still mounted.
    content = mmap.mmap(-1, DISK_BYTES, mmap.MAP_PRIVATE)
    request = memoryview(bytearray(MAX_WRITE_BYTES + mmap.PAGESIZE))
    data = request[IN_HEADER.size + READ_OR_WRITE_IN.size :]
    writes = due = 0
    with contextlib.suppress(OSError):  # The unmount ends the connection.
        while os.readv(fuse, [request]):
            operation, unique = IN_HEADER.unpack_from(request)
            offset, size = READ_OR_WRITE_IN.unpack_from(request, IN_HEADER.size)
            error, reply = 0, b""
            if operation == WRITE:
                now = time.monotonic()
                due = max(due + 1 / limit, now)
                if due > now:
                    time.sleep(due - now)
                content[offset : offset + size] = data[:size]
                writes += 1
                memoryview(counter).cast("Q")[0] = writes
                reply = struct.pack("=I4x", size)
            elif operation == READ:
                reply = content[offset : offset + size]
            elif operation in FIXED_REPLIES:
                reply = FIXED_REPLIES[operation]
            elif operation == INTERRUPT:
                continue
            else:
                error = -errno.ENOSYS  # For a flush, the kernel treats this as success.
            os.write(fuse, OUT_HEADER.pack(OUT_HEADER.size + len(reply), error, unique) + reply)


def run(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout.strip()


def mount_disk(cleanup, folder, limit):
    """Mounts a new disk at `folder`. The file beside it with the suffix `.writes` counts its writes."""
    image = folder.with_suffix(".image")
    image.touch()
    folder.mkdir()
    with open("/dev/fuse", "r+b", buffering=0) as fuse, open(folder.with_suffix(".writes"), "w+b") as counter:
        counter.truncate(8)
        options = f"fd={fuse.fileno()},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
        run(
            "mount",
            "--internal-only",
            "--no-canonicalize",
            "-t",
            "fuse",
            "-o",
            options,
            "disk",
            image,
            pass_fds=[fuse.fileno()],
        )
        cleanup.callback(run, "umount", "--lazy", image)
        arguments = (fuse.fileno(), limit, mmap.mmap(counter.fileno(), 0))
        multiprocessing.get_context("fork").Process(target=serve, args=arguments).start()
    # Without direct I/O, older kernels split each write into pages.
    device = run("losetup", "--find", "--show", "--direct-io=on", image)
    cleanup.callback(run, "losetup", "--detach", device)
    # The disk starts with zeros, so ext4 need not clear anything during the measurement.
    run("mkfs.ext4", "-q", "-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1", device)
    run("mount", "-o", "noinit_itable", device, folder)
    cleanup.callback(run, "umount", "--lazy", folder)


def measure(limit, out, arguments):
    """Runs the generator on new disks, and returns its exit code."""
    with contextlib.ExitStack() as cleanup:
        disks = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="disks-")))
        for member in range(MEMBERS):
            mount_disk(cleanup, disks / str(member), limit)
        flags = ["--only", "write", "--disks", disks, "--disk-limit", str(limit), "--out", out / f"cloud-{limit}"]
        generator = cleanup.enter_context(subprocess.Popen([TARGET / "release/regent-load", *flags, *arguments]))
        cleanup.callback(generator.terminate)
        return generator.wait()


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    add = parser.add_argument
    add(
        "--limits",
        type=int,
        nargs="+",
        default=[500, 3000],
        metavar="N",
        help="Writes per second of a disk [default: 500 3000]",
    )
    add(
        "--out",
        type=Path,
        default=TARGET / "report",
        metavar="DIR",
        help="Folder for results [default: benches/load/target/report]",
    )
    args, arguments = parser.parse_known_args()
    if min(args.limits) < 1:
        parser.error("--limits must be at least 1")
    if os.geteuid() != 0:
        parser.error("only root can mount the disks: run this as root")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit("interrupted"))
    try:
        codes = [measure(limit, args.out, arguments) for limit in args.limits]
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
    sys.exit(1 if any(codes) else 0)


if __name__ == "__main__":
    main()
