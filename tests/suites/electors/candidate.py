"""The candidate in Python of ../electors.rs, which describes its output."""

import os
import time

from regent_client import Client

client = Client(os.environ["REGENT_URL"].split(","), os.environ["REGENT_TOKEN"])
while True:
    with client.lead("electors", ttl=3) as leadership:
        while True:
            now = time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000
            if not leadership.is_valid():
                break
            print(f"acts {leadership.token} {now}", flush=True)
            time.sleep(0.01)
        print(f"stops {leadership.token}", flush=True)
