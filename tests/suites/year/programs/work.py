"""The work of a user in her home. The content depends only on a key and the number of steps, so the checker knows it.

    work.py advance KEY STEPS    does the missing steps, and syncs them
    work.py read                 prints the hashes of everything as JSON

Each step adds a commit, a row, a block of a log and a note, and deletes an older note. A home whose key begins with `large` has
larger notes, so that its repository is forked about once a month, and an archive that never changes, which the forks share.
"""

import hashlib
import json
import os
import sqlite3
import subprocess
import sys
from pathlib import Path

SIZES = {"commits": 2_000, "rows": 8_000, "log": 8_192, "notes": 100_000, "archive": 1_000}
LARGE_SIZES = SIZES | {"notes": 2_000_000, "archive": 12_000_000}
KEPT_NOTES = 2


def content(key, part, step):
    sizes = LARGE_SIZES if key.startswith("large") else SIZES
    return hashlib.shake_128(f"{key} {part} {step}".encode()).digest(sizes[part])


def digest(data):
    """Returns the id that git gives to these bytes."""
    return hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest()


def advance(key, steps):
    if not Path("archive").exists():
        write_atomically("archive", content(key, "archive", 0))

    Path("notes").mkdir(exist_ok=True)
    for step in range(max(0, steps - KEPT_NOTES), steps):
        write_atomically(f"notes/{step}", content(key, "notes", step))
    for note in Path("notes").iterdir():
        if int(note.name) < steps - KEPT_NOTES:
            note.unlink()

    with open("log", "ab") as log:
        complete = log.tell() // SIZES["log"]
        log.truncate(complete * SIZES["log"])
        log.writelines(content(key, "log", step) for step in range(complete, steps))

    with open_database() as database:
        rows = [(step, content(key, "rows", step)) for step in range(steps)]
        database.executemany("insert or ignore into steps values (?, ?)", rows)

    if not Path("project").exists():
        subprocess.run(
            "rm -rf new; git init -q --template= -b main new && sync -f . && mv new project", shell=True, check=True
        )
    # A killed git leaves its locks.
    for lock in Path("project/.git").rglob("*.lock"):
        lock.unlink()
    for step in range(len(read_commits()), steps):
        Path("project/source").write_bytes(content(key, "commits", step))
        git("add", "source")
        git("commit", "-qm", f"step {step}")
    sync("--file-system", ".")


def write_atomically(path, data):
    Path("draft").write_bytes(data)
    sync("draft")
    os.rename("draft", path)


def read():
    database = open_database()
    log = Path("log").read_bytes() if Path("log").exists() else b""
    size = SIZES["log"]
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    return {
        "archive": digest(Path("archive").read_bytes()) if Path("archive").exists() else None,
        "commits": read_commits(),
        "rows": [digest(data) for (data,) in database.execute("select data from steps order by step")],
        "log": [digest(log[end - size : end]) for end in range(size, len(log) + 1, size)],
        "notes": {note.name: digest(note.read_bytes()) for note in Path("notes").glob("*")},
    }


def read_commits():
    if not Path("project").exists():
        return []
    git("fsck", "--no-dangling")
    changes = git("log", "--all", "--reverse", "--raw", "--no-abbrev", "--format=")
    return [change.split()[3] for change in changes.splitlines()]


def open_database():
    database = sqlite3.connect("data.sqlite")
    database.execute("pragma journal_mode = wal")
    database.execute("create table if not exists steps (step integer primary key, data blob)")
    return database


def git(*arguments):
    settings = ["-c", "core.fsync=all", "-c", "user.name=user", "-c", "user.email=user@example.org"]
    return subprocess.check_output(["git", "-C", "project", *settings, *arguments], text=True)


def sync(*arguments):
    subprocess.run(["sync", *arguments], check=True)


if __name__ == "__main__":
    os.chdir(Path.home())
    if sys.argv[1] == "advance":
        advance(sys.argv[2], int(sys.argv[3]))
    else:
        print(json.dumps(read()))
