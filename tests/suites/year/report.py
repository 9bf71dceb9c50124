"""Writes the report of a year, also of one that has failed."""

from collections import Counter

from levels import LEVELS
from matplotlib import rcParams
from matplotlib.figure import Figure

MARKED_EVENTS = {"death": "tab:red", "restore": "tab:green", "all_machines_lost": "tab:purple"}


def write(year, result, folder):
    folder.mkdir(parents=True, exist_ok=True)
    plot(year).savefig(folder / "year.svg", metadata={"Date": None})
    events = Counter(name for week in year.weeks[: len(year.samples)] for name in week)
    causes = Counter(cause for _, cause, _ in year.operator.repairs)
    copies = year.services.witness.copies
    writes = year.services.writer.writes
    errors = {code: len(days) for code, days in year.operator.errors.items()}
    lines = [
        f"# A year with seed {year.seed}\n\n{result}\n\n![Levels over the year](year.svg)\n",
        f"- {year.people.visits} visits of {year.people.hired} users, and {writes} acknowledged writes",
        f"- {len(copies['job'])} starts of the job, and {len(copies['singleton'])} of the exclusive session",
        f"- Events: {listed(events)}",
        f"- Weeks with an error in the status: {listed(errors)}",
        f"- Commands for repairs: {listed(causes)}\n",
        "| day | cause | command |\n| --- | --- | --- |",
        *(f"| {day} | {cause} | `{command}` |" for day, cause, command in year.operator.repairs),
    ]
    (folder / "report.md").write_text("\n".join(lines) + "\n")


def listed(counts):
    return ", ".join(f"{name} {count}" for name, count in sorted(counts.items())) or "none"


def plot(year):
    rcParams["svg.fonttype"] = "none"
    figure = Figure(figsize=(9, 12), layout="constrained")
    figure.supxlabel("week (red: a machine dies; green: restore from a backup; purple: from the off-site copy)")
    for axes, name in zip(figure.subplots(len(LEVELS) // 2, 2, sharex=True).flat, LEVELS, strict=True):
        axes.plot([sample[name] for sample in year.samples])
        axes.set(title=name, ylim=(0, None))
        for week, events in enumerate(year.weeks):
            for event in MARKED_EVENTS.keys() & events:
                axes.axvline(week, color=MARKED_EVENTS[event], linewidth=0.7)
    return figure
