"""One installation of the example: its operator's commands, and its clients' requests."""

import itertools
import json
import re
import secrets
import time
from http import HTTPStatus
from pathlib import Path

from .kubelet import Kubelet
from .network import request
from .observer import ENDLESS, STEPS_REPEATED_AFTER_CRASH, Observer, console
from .pod import Pod, Site
from .waiting import CheckError, Threads, check, wait_until

MANIFESTS = Path(__file__).parents[2] / "examples" / "kubernetes"
TASKS = 9
# Far enough that a task that begins again at 0 cannot pass for one that repeats a few steps.
HEAD_START_STEPS = 3 * STEPS_REPEATED_AFTER_CRASH
# For one pod to stop and another to get ready: a stale answer of DNS alone lasts 30 s.
REPLACE_SECONDS = 120
# The controller of StatefulSets can take twice `minReadySeconds` to proceed to the next pod.
ROLLOUT_SECONDS = 400


def manifest(name: str, replace: dict[str, str] | None = None) -> str:
    """Returns a manifest of the project, with the edits of the situation's operator."""
    text = (MANIFESTS / f"{name}.yaml").read_text()
    for old, new in (replace or {}).items():
        check(f"{name}.yaml contains `{old}`", old in text)
        text = text.replace(old, new)
    return text


class Service:
    def __init__(self, site: Site) -> None:
        self.site = site
        self._threads = Threads()
        self.kubelet = Kubelet(site, self._threads)
        self.observer = Observer(self.kubelet.pods, site.logs / "observer.log")
        self.key = secrets.token_hex(32)
        self.workload = "deployment/sheep"
        self.tasks: list[str] = []
        # The exit codes that a pod may have after SIGTERM.
        self.exit_codes = {0}
        self._threads.repeat(1, self._observe)

    # The operator

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        self.note(f"kubectl {' '.join(arguments)}")
        done = self.site.api.kubectl("--namespace", self.site.namespace, *arguments, stdin=stdin)
        if done.returncode != 0:
            raise CheckError(f"kubectl {' '.join(arguments)}: {done.stdout.strip()[-300:]}")
        return done.stdout

    def set_secret(self, values: dict[str, str]) -> None:
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "sheep"}}
        self.kubectl("apply", "-f", "-", stdin=json.dumps({**secret, "stringData": values}))

    def apply(self, text: str) -> None:
        if "kind: StatefulSet" in text:
            self.workload = "statefulset/sheep"
        self.kubectl("apply", "-f", "-", stdin=text)

    def install(self, text: str, database_url: str | None = None) -> list[Pod]:
        """Applies a manifest, starts the tasks, and returns the pods once they are available."""
        database = {"database-url": database_url} if database_url else {}
        # With a newline, as in a Secret that was made from a file.
        self.set_secret({"cluster-key": f"{self.key}\n", **database})
        self.apply(text)
        self.wait_for_rollout()
        self.start_tasks()
        return self.pods()

    def set_image(self, image: str) -> None:
        self.kubectl("set", "image", self.workload, f"sheep={image}")

    def wait_for_rollout(self) -> None:
        self.kubectl("rollout", "status", self.workload, f"--timeout={ROLLOUT_SECONDS}s")

    def undo(self) -> None:
        self.kubectl("rollout", "undo", self.workload)
        self.wait_for_rollout()

    # The pods

    def pods(self) -> list[Pod]:
        """Returns the pods whose container runs, and that nobody has deleted."""
        return [pod for pod in self.kubelet.pods() if pod.is_running and not pod.is_deleted]

    def wait_for_new_pods(self, count: int, known: list[Pod]) -> list[Pod]:
        def new_pods() -> list[Pod] | None:
            new = [pod for pod in self.pods() if pod not in known]
            return new if len(new) == count else None

        return wait_until(f"{count} new pods run", REPLACE_SECONDS, new_pods)

    def wait_until_ready(self, pods: list[Pod]) -> None:
        claim = f"ready: {', '.join(pod.name for pod in pods)}"
        wait_until(claim, REPLACE_SECONDS, lambda: all(pod.is_ready for pod in pods))
        self.note(claim)

    def wait_until_ended(self, pods: list[Pod]) -> None:
        claim = f"ended: {', '.join(pod.name for pod in pods)}"
        wait_until(claim, REPLACE_SECONDS, lambda: not any(pod.is_running for pod in pods))
        self.note(claim)

    def is_one_cluster(self, pods: list[Pod]) -> bool:
        return all(_knows(pod, pods) for pod in pods)

    def wait_for_log(self, pod: Pod, pattern: str) -> None:
        wait_until(
            f"a line of {pod.log.name} matches `{pattern}`",
            REPLACE_SECONDS,
            lambda: re.search(pattern, pod.log.read_text(errors="replace")),
        )

    # The clients

    def start_tasks(self) -> None:
        """Starts more tasks through the Service, and lets them count for a while."""
        names = [f"count/{len(self.tasks) + number}-sheep" for number in range(TASKS)]
        endpoints = wait_until("the Service has an endpoint", REPLACE_SECONDS, self._endpoints)
        for name, pod in zip(names, itertools.cycle(endpoints)):
            check(f"{pod.name} accepts {name}", self.request_start(pod, name, timeout=30))
        self.tasks += names
        self.observer.wait_until_counting(names, 60, beyond=HEAD_START_STEPS)
        self.note(f"{len(self.tasks)} tasks run")

    def request_start(self, pod: Pod, task: str, timeout: float) -> bool:
        """Within one cluster, it is harmless to repeat this request."""
        path = f"/{task}/{ENDLESS}"
        response = request(pod.network.address, pod.port("http"), "POST", path, timeout)
        return response is not None and response.status == HTTPStatus.ACCEPTED

    # The verdict

    def verify(self) -> None:
        """Checks what must hold at the end of every situation."""
        self.wait_until_ended([pod for pod in self.kubelet.pods() if pod.is_deleted])
        self.observer.wait_until_counting(self.tasks, REPLACE_SECONDS)
        pods = self.pods()
        self.wait_until_ready(pods)
        wait_until("the pods are one cluster", 30, lambda: self.is_one_cluster(pods))
        for pod, task in itertools.product(pods, self.tasks):
            response = request(pod.network.address, pod.port("http"), "GET", f"/{task}", 10)
            is_known = response and response.status == HTTPStatus.OK and json.loads(response.body)
            check(f"{pod.name} knows the progress of {task}", is_known)

    def problems(self) -> list[str]:
        """Returns what went wrong in the background."""
        problems = self._threads.errors + self.observer.violations()
        for pod in self.kubelet.pods():
            for ended in pod.exits:
                is_expected = ended.code in self.exit_codes and ended.after_sigterm
                if not is_expected and "crashes" not in pod.image:
                    problems.append(f"{pod.name} exited with {ended.code}: see {pod.log.name}")
        return problems

    def note(self, text: str) -> None:
        with (self.site.logs / "operator.log").open("a") as log:
            print(time.strftime("%T", time.gmtime()), text, file=log)

    def save_description(self) -> None:
        arguments = ("--namespace", self.site.namespace, "describe", "deploy,sts,pods,pvc")
        (self.site.logs / "describe.log").write_text(self.site.api.kubectl(*arguments).stdout)

    def stop(self) -> None:
        self._threads.stopping.set()
        self.kubelet.stop()

    def _observe(self) -> None:
        self.observer.look()

    def _endpoints(self) -> list[Pod]:
        """Returns the pods to which kube-proxy would send the Service's requests."""
        slices = f"/apis/discovery.k8s.io/v1/namespaces/{self.site.namespace}/endpointslices"
        found = self.site.api.call(
            "GET", f"{slices}?labelSelector=kubernetes.io/service-name=sheep"
        )
        ready = {
            endpoint["targetRef"]["uid"]
            for endpoint_slice in found["items"]
            for endpoint in endpoint_slice["endpoints"] or []
            if endpoint["conditions"]["ready"]
        }
        return [pod for pod in self.pods() if pod.uid in ready]


def _knows(pod: Pod, others: list[Pod]) -> bool:
    overview = console(pod, "/api/overview") or {"nodes": []}
    members = {node["node"] for node in overview["nodes"] if node["gone"] is None}
    return members >= {other.name for other in others}
