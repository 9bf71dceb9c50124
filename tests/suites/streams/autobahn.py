"""Runs the Autobahn test suite against a port whose program returns all bytes. It needs Python 2.7.

Ports carry a stream of bytes in binary messages. So text is sent as binary, and the limits of messages are not compared.
Usage: autobahn.py URL TOKEN FOLDER. Prints the failed cases, and then the number of passed ones.
"""

import json
import sys

sys.path.pop(0)  # this file has the name of a package

from autobahntestsuite import fuzzing
from autobahntestsuite.case.case import Case
from twisted.internet import reactor

TEXT, BINARY = 1, 2
# Echoes of empty messages; text; performance; compression.
EXCLUDED = ["1.1.1", "1.2.1", "6.*", "10.*", "9.*", "12.*", "13.*"]
# The suite's timeouts of one second are too short for a busy machine.
TIMEOUT = 20

url, token, folder = sys.argv[1:]
send_frame = fuzzing.FuzzingClientProtocol.sendFrame


def send_as_binary(self, opcode, *args, **options):
    send_frame(self, BINARY if opcode == TEXT else opcode, *args, **options)


def compare(self, received, expected):
    def data(events):
        return "".join(bytes(event[1]) for event in events if event[0] == "message")

    def others(events):
        return [event for event in events if event[0] != "message"]

    # If a case ends the connection early, any part of the bytes may have come back.
    is_complete = self.expectedClose.get("closedByMe") and data(expected)
    return others(received) == others(expected) and (not is_complete or data(received) == data(expected))


fuzzing.FuzzingClientProtocol.sendFrame = send_as_binary
for name in ["killAfter", "closeAfter"]:
    end = getattr(fuzzing.FuzzingClientProtocol, name)
    setattr(fuzzing.FuzzingClientProtocol, name, lambda self, _, end=end: end(self, TIMEOUT))
Case.compare = compare
server = {"agent": "regent", "url": url, "protocols": ["binary", "regent.token." + token]}
spec = {"outdir": folder, "servers": [server], "cases": ["*"], "exclude-cases": EXCLUDED, "exclude-agent-cases": {}}
timeouts = ["openHandshakeTimeout", "closeHandshakeTimeout", "serverConnectionDropTimeout"]
spec["options"] = dict.fromkeys(timeouts, TIMEOUT)
output, sys.stdout = sys.stdout, sys.stderr
fuzzing.startClient(spec)
reactor.run()

passed = 0
with open(folder + "/index.json") as index:
    results = json.load(index)["regent"]
for case, result in sorted(results.items()):
    if {result["behavior"], result["behaviorClose"]} <= {"OK", "NON-STRICT", "INFORMATIONAL"}:
        passed += 1
    else:
        output.write("%s: %s, close %s\n" % (case, result["behavior"], result["behaviorClose"]))
output.write("%d passed\n" % passed)
