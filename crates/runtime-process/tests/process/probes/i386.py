# Writes and runs 32-bit programs that make one system call each. An argument is "NUMBER,FIRST,SECOND". Prints each errno.
import os
import struct
import subprocess
import sys
import tempfile

for call in sys.argv[1:]:
    number, first, second = (int(word, 0) for word in call.split(","))
    # Sets eax, ebx and ecx, makes the call, and exits with its negated result.
    code = struct.pack("<BIBIBI", 0xB8, number, 0xBB, first, 0xB9, second) + bytes.fromhex(
        "cd80 f7d8 93 b801000000 cd80"
    )
    base, size = 0x8048000, 84 + len(code)
    header = b"\x7fELF\1\1\1" + struct.pack("<9x2H5I6H", 2, 3, 1, base + 84, 52, 0, 0, 52, 32, 1, 0, 0, 0)
    with tempfile.TemporaryDirectory() as folder:
        with open(f"{folder}/program", "wb") as file:
            file.write(header + struct.pack("<8I", 1, 0, base, base, size, size, 5, 4096) + code)
        os.chmod(file.name, 0o700)
        print(subprocess.call(file.name))
