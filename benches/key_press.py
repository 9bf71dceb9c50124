#!/usr/bin/env python3
"""Measures the time from a key press until the picture of the template `browser` changes, directly and through Regent.

    benches/key_press.py REGENT [PRESSES]

Needs `sudo regent template install browser`. The session has no isolation, so that its port also opens directly, and neither path
has TLS. The paths alternate, so that both meet the same load. Exits with 1 if Regent adds more than both a tenth and 10 ms.
"""

import contextlib
import json
import os
import pathlib
import random
import statistics
import subprocess
import sys
import tempfile
import time

from dev_cluster import DevCluster, until

PRESSES, ROUNDS, WARM_UP = 200, 4, 5
# Range of seconds between presses. A fixed pause would always meet the same phase of the frames.
PAUSE = (0.1, 0.3)
TEMPLATE = pathlib.Path(__file__).resolve().parents[1] / "deploy/templates/browser.yaml"
# The key `a` changes the colour. Other keys change only a corner.
PAGE = """<body bgcolor="red" onkeydown="if (event.key == 'a') document.bgColor = document.bgColor == 'red' ? 'blue' : 'red';
  else document.body.append('x')">"""
# Returns true once the tab shows that page. Defines `nextChange`, a promise of the time of the next colour.
PROBE = """{
  const view = document.getElementById('program')?.contentWindow ?? window;
  const video = view.document.querySelector('video');
  const canvas = new OffscreenCanvas(1, 1).getContext('2d', { willReadFrequently: true });
  const colour = () => {
    canvas.drawImage(video, 400, 300, 1, 1, 0, 0, 1, 1);
    const [red, , blue] = canvas.getImageData(0, 0, 1, 1).data;
    return Math.round((red - blue) / 255);
  };
  let shown = colour();
  window.nextChange = () => new Promise((resolve) => {
    setTimeout(resolve, 10000);
    video.requestVideoFrameCallback(function check() {
      const now = Date.now();
      if (colour() !== -shown) return video.requestVideoFrameCallback(check);
      shown = -shown;
      resolve(now);
    });
  });
  shown !== 0;
}"""


class Tab:
    """A headless Chromium, controlled through the DevTools protocol on its descriptors 3 and 4."""

    def __init__(self, stack, profile):
        flags = [
            "--headless",
            "--disable-gpu",
            "--remote-debugging-pipe",
            "--window-size=1280,800",
            f"--user-data-dir={profile}",
        ]
        if os.geteuid() == 0:
            flags.append("--no-sandbox")
        command = ["sh", "-c", 'exec chromium "$@" 3<&0 4>&1 > /dev/null 2>&1', "sh", *flags, "about:blank"]
        self.process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.session = {}
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **target)

    def call(self, method, **params):
        self.process.stdin.write(
            json.dumps({"id": 1, "method": method, "params": params} | self.session).encode() + b"\0"
        )
        self.process.stdin.flush()
        message = {}
        while "id" not in message:
            message = json.loads(bytes(iter(lambda: self.process.stdout.read(1)[0], 0)))
        return message.get("result", {})

    def run(self, script):
        """Returns the value of a script, or None if it fails."""
        return self.call("Runtime.evaluate", expression=script, awaitPromise=True).get("result", {}).get("value")

    def type(self, letter):
        for event in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=event, key=letter, code=f"Key{letter.upper()}")

    def press(self):
        """Returns the milliseconds until the picture changes."""
        time.sleep(random.uniform(*PAUSE))
        self.run("void (window.change = nextChange())")
        began = time.time() * 1000
        self.type("a")
        ended = self.run("change")
        assert ended, "the picture did not change"
        return ended - began


def main(regent, presses=PRESSES):
    times = {"regent": [], "direct": []}
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        cluster = stack.enter_context(DevCluster.start(regent, folder / "dev"))
        env = os.environ | {"REGENT_URL": cluster.file["nodes"][0]["http"], "REGENT_TOKEN": cluster.file["admin_token"]}

        def cli(words, stdin=""):
            return subprocess.check_output(
                [regent, *words.split()], input=stdin, text=True, env=env, cwd=TEMPLATE.parent
            ).strip()

        (folder / "page.html").write_text(PAGE)
        cli("template apply -f -", TEMPLATE.read_text().replace("--restore-last-session", f"{folder}/page.html"))
        cli("session create browser --name web --wait")
        direct = "http://127.0.0.1:" + cli("session exec web -- printenv PORT")
        tab = Tab(stack, folder / "profile")
        for path in list(times) * ROUNDS:
            tab.call("Page.navigate", url=direct if path == "direct" else cli("session open web"))
            # Selkies starts its video element only when the picture changes.
            until(lambda: tab.type("b") or tab.run(PROBE), 1)
            times[path] += [tab.press() for _ in range(WARM_UP + int(presses) // ROUNDS)][WARM_UP:]

    for path, values in times.items():
        tail = statistics.quantiles(values, n=20)[-1]
        print(f"{path}: median {statistics.median(values):.1f} ms, p95 {tail:.1f} ms, {len(values)} presses")
    base = statistics.median(times["direct"])
    added = statistics.median(times["regent"]) - base
    allowed = max(base / 10, 10)
    print(f"Regent adds {added:.1f} ms; the goal is at most {allowed:.1f} ms")
    sys.exit(added > allowed)


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    main(os.path.abspath(sys.argv[1]), *sys.argv[2:])
