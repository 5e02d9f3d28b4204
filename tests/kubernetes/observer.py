"""Finds tasks that were lost, began again or ran twice.

Each second, the observer asks every process which tasks it runs, and how far they have counted.
It asks unready and draining pods too, so it does not depend on the pods being one cluster.
"""

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path

from .control_plane import Json
from .pod import Pod
from .waiting import CheckError, wait_until

CONSOLE_PORT = 7070
# The target of a task that outlasts the test.
ENDLESS = 10**9
# A step takes 100 ms, and a checkpoint is due each second. One more may still be on its way.
STEPS_REPEATED_AFTER_CRASH = 20


@dataclass(frozen=True)
class Sighting:
    pod: Pod
    task: str
    run: str
    count: int


def console(pod: Pod, path: str, method: str = "GET") -> Json | None:
    """Returns None unless the pod's console reports success."""
    response = pod.network.request_on_loopback(CONSOLE_PORT, method, path)
    if response is None or response.status >= HTTPStatus.MULTIPLE_CHOICES:
        return None
    answer: Json = json.loads(response.body or "{}")
    return answer


class Observer:
    def __init__(self, pods: Callable[[], list[Pod]], log: Path) -> None:
        self._pods = pods
        self._log = log
        self._lock = threading.Lock()
        self._previous_round: dict[tuple[str, Pod], Sighting] = {}
        self._latest: dict[str, Sighting] = {}
        # The details of the first violation of each kind, by task.
        self._violations: dict[tuple[str, str], str] = {}
        self.pods_with_tasks: set[Pod] = set()
        # Without a crash, no count may ever go back.
        self.repeatable_steps = 0

    def look(self) -> list[Sighting]:
        """Asks each pod once, and returns the tasks that have counted on since the last round."""
        with self._lock:
            seen = [it for pod in self._pods() if pod.is_running for it in _tasks_of(pod)]
            advanced = [it for it in seen if self._has_advanced(it)]
            for sighting in seen:
                self._compare_with_latest(sighting)
                self.pods_with_tasks.add(sighting.pod)
            for task in {it.task for it in advanced}:
                pods = [it.pod.name for it in advanced if it.task == task]
                if len(pods) > 1:
                    self._violations.setdefault((task, "ran twice"), f"on {' and '.join(pods)}")
            self._previous_round = {(it.task, it.pod): it for it in seen}
            with self._log.open("a") as log:
                counts = (f"{it.task}@{it.pod.name}={it.count}" for it in seen)
                print(time.strftime("%T", time.gmtime()), *counts, file=log)
            return advanced

    def wait_until_counting(self, tasks: list[str], seconds: float, beyond: int = 0) -> None:
        """Fails if a task was lost. Only steps that are taken from now on count."""
        self.look()
        missing = set(tasks)

        def all_have_counted() -> bool:
            missing.difference_update(it.task for it in self.look() if it.count > beyond)
            return not missing

        try:
            wait_until("every task counts", seconds, all_have_counted)
        except CheckError as error:
            raise CheckError(f"{error}; not {', '.join(sorted(missing))}") from None

    def violations(self) -> list[str]:
        with self._lock:
            found = [f"{task} {kind} {how}" for (task, kind), how in self._violations.items()]
        # The nodes also report overlaps that are too short for two rounds.
        for pod in self._pods():
            lines = pod.log.read_text(errors="replace").splitlines()
            found += [f"{pod.name}: {line}" for line in lines if "handover::conflict" in line][:1]
        return found

    def _has_advanced(self, sighting: Sighting) -> bool:
        before = self._previous_round.get((sighting.task, sighting.pod))
        return before is not None and sighting.count > before.count

    def _compare_with_latest(self, sighting: Sighting) -> None:
        latest = self._latest.get(sighting.task, sighting)
        if sighting.run != latest.run:
            self._violations.setdefault((sighting.task, "began again"), f"on {sighting.pod.name}")
        elif sighting.count < latest.count - self.repeatable_steps:
            self._violations.setdefault(
                (sighting.task, "went back"),
                f"from {latest.count} on {latest.pod.name}"
                f" to {sighting.count} on {sighting.pod.name}",
            )
        self._latest[sighting.task] = sighting


def _tasks_of(pod: Pod) -> list[Sighting]:
    page = console(pod, f"/api/tasks?state=running&node={pod.name}") or {"tasks": []}
    sightings = []
    for task in page["tasks"]:
        progress = (task["activity"] or {}).get("progress")
        # A task reports its progress only after a step.
        if progress and progress["total"] == ENDLESS:
            sightings.append(Sighting(pod, task["name"], task["run"]["uuid"], progress["done"]))
    return sightings
