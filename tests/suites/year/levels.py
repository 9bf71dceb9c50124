"""Measures from outside what could grow for ever, and finds what deleted sessions have left."""

import math
import statistics

from rack import require

NODE = "$(systemctl show --value --property MainPID regent)"
AGENT = "$(systemctl show --value --property MainPID regent-agent@one)"
MEMORY = "awk '/RssAnon/ {{ print $2 / 1024 }}' /proc/{}/status"
# Files can vanish during a walk. A file with several hard links counts once.
SIZE = "(du -sk {} 2> /dev/null || true) | awk '{{ print $1 / 1024 }}'"
STORE = "store, MiB"
SHARED = "files that forks share, MiB"
# The command for each level of a machine, and the growth that is only noise.
LEVELS = {
    "memory of a node, MiB": (MEMORY.format(NODE), 10),
    "memory of an agent, MiB": (MEMORY.format(AGENT), 3),
    "open files of a node": (f"ls /proc/{NODE}/fd | wc -l", 5),
    "open files of an agent": (f"ls /proc/{AGENT}/fd | wc -l", 5),
    # The log fills up to its 50,000 entries between two snapshots, which is most of this year.
    "log and snapshots, MiB": (SIZE.format("/var/lib/regent"), 32),
    "state as a backup, KiB": ("regent cluster backup - | wc -c | awk '{ print $1 / 1024 }'", 20),
    # `check_stores` has the rules for these two.
    STORE: (SIZE.format("/var/lib/regent-homes"), math.inf),
    SHARED: (
        "(find /var/lib/regent-homes -type f -links +1 -printf '%i %k\\n' 2> /dev/null || true) | sort -u"
        " | awk '{ sum += $2 } END { print sum / 1024 }'",
        math.inf,
    ),
    "store without the regulars' homes, MiB": (SIZE.format('"${without_regulars[@]}" /var/lib/regent-homes'), 2),
    "repositories in a store": ("find /var/lib/regent-homes -maxdepth 1 -name '[0-9]*' | wc -l", 2),
    "folder of an agent, MiB": (SIZE.format("--exclude 'ballast*' /var/lib/regent-agent"), 2),
    # Only for the plot.
    "use of a disk, %": ("df --output=size,avail /srv | awk 'END { print 100 - 100 * $2 / $1 }'", math.inf),
}
# Ratio between the last quarter and the second one. Steady growth gives 2.3.
MAX_GROWTH = 1.5
# Ratio between the largest store of the last quarter and the largest earlier one. Steady growth gives 1.26.
MAX_STORE_GROWTH = 1.15


def measure(rack, regulars):
    """Returns the mean of each level over the machines."""
    # The name of a repository begins with the id of its home.
    names = [user.name for user in regulars]
    excluded = [f"'--exclude={home['id']}-*'" for home in rack.query("regent home list") if home["user"] in names]
    script = f"without_regulars=({' '.join(excluded)})\n"
    script += "\n".join(command for command, _ in LEVELS.values())
    rows = [map(float, machine.run(script).split()) for machine in rack.machines]
    return dict(zip(LEVELS, map(statistics.mean, zip(*rows, strict=True)), strict=True))


def check(samples):
    quarter = len(samples) // 4
    for name, (_, noise) in LEVELS.items():
        values = [sample[name] for sample in samples]
        spring = statistics.mean(values[quarter : 2 * quarter])
        autumn = statistics.mean(values[-quarter:])
        require(autumn <= spring * MAX_GROWTH + noise, f"growth: {name} has gone from {spring:.0f} to {autumn:.0f}")
    check_stores(samples, quarter)


def check_stores(samples, quarter):
    """Compares peaks, because space returns in steps. Weekly visits fill the 24 hourly saves of a home by the third quarter."""
    require(any(sample[SHARED] for sample in samples[-quarter:]), "no forks: the repositories share no files")
    earlier = max(sample[STORE] for sample in samples[:-quarter])
    autumn = max(sample[STORE] for sample in samples[-quarter:])
    require(autumn <= earlier * MAX_STORE_GROWTH, f"growth: {STORE} has gone from {earlier:.0f} to {autumn:.0f}")


def assert_nothing_is_left(rack):
    """Checks a cluster whose sessions and homes were all deleted.

    An empty folder for each user, and the tombstones of homes, stay.
    """
    for command in "regent home list", "regent session list --all":
        left = rack.admin(f"{command} -o name")
        assert not left, f"{command}: {left}"
    for machine in rack.machines:
        left = machine.run(r"""
            ps -e -o comm= | grep -Ex 'sleep|bwrap|slirp4netns' || true
            find /sys/fs/cgroup -name '*user[0-9]*' -o -name '*singleton*'
            for path in $(find /var/lib/regent-agent/{sessions,locks} -mindepth 1 -maxdepth 1); do
              # A program that has ended with its machine has no exit record.
              # The agent removes its log after 24 real hours.
              session=/var/lib/regent-agent/sessions/$(basename "$path" .lock)
              [[ -e $session/launch.json && ! -e $session/exit.json ]] || echo "$path"
              grep -lsFf /proc/sys/kernel/random/boot_id "$session/launch.json" || true
            done
            find /var/lib/regent-agent/trash -mindepth 1
            find /var/lib/regent-agent/{homes,temporary} -mindepth 2
            find /var/lib/regent-homes -mindepth 2 -type f -not -path '*/manifests/*'""")
        assert not left, f"left on {machine.name}: {left}"
