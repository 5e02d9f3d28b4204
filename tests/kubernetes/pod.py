"""What a kubelet does for a pod of one container: start, probe, restart, stop and report it."""

import base64
import os
import re
import threading
import time
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path

from .container import Container, Launch
from .control_plane import ApiError, ControlPlane, Json, timestamp
from .network import PodNetwork, request

TICK_SECONDS = 0.2
# Between the scheduling of a pod and the start of its container. It exceeds the 5 s for which
# every stopping node stays, so that tasks survive only if their node waits for a successor.
PULL_SECONDS = 10
MIN_GRACE_SECONDS = 2
FIRST_BACKOFF_SECONDS = 10
MAX_BACKOFF_SECONDS = 300


@dataclass(frozen=True)
class Site:
    """What the pods of one namespace share."""

    api: ControlPlane
    namespace: str
    program: Path
    scratch: Path
    logs: Path

    @property
    def path(self) -> str:
        return f"/api/v1/namespaces/{self.namespace}"

    @property
    def resolv_conf(self) -> Path:
        return self.scratch / "resolv.conf"


@dataclass(frozen=True)
class Exit:
    code: int
    after_sigterm: bool


class Pod:
    def __init__(self, site: Site, resource: Json) -> None:
        self._site = site
        # The pod as the API server last showed it.
        self.resource = resource
        self._spec: Json = resource["spec"]["containers"][0]
        self.name: str = resource["metadata"]["name"]
        self.uid: str = resource["metadata"]["uid"]
        self.node: str = resource["spec"]["nodeName"]
        self.image: str = self._spec["image"]
        self.network = PodNetwork()
        self.log = site.logs / f"{self.name}-{self.network.address}.log"
        self.log.touch()
        self.is_running = False
        self.is_ready = False
        self.first_ready: float | None = None
        self.exits: list[Exit] = []
        self._kill_at: float | None = None
        self._powered_off = threading.Event()
        self._ready_since = timestamp()
        self._last_state: Json = {}
        self._reported: Json = {}

    @property
    def is_deleted(self) -> bool:
        return self._kill_at is not None

    def port(self, name: str) -> int:
        return int(next(it["containerPort"] for it in self._spec["ports"] if it["name"] == name))

    def update(self, resource: Json, *, is_removed: bool) -> None:
        self.resource = resource
        grace = 0 if is_removed else resource["metadata"].get("deletionGracePeriodSeconds")
        if grace is not None:
            kill_at = time.monotonic() + max(grace, MIN_GRACE_SECONDS)
            self._kill_at = min(kill_at, self._kill_at or kill_at)

    def power_off(self) -> None:
        """Ends the pod as the loss of its machine does: nobody is told."""
        self._powered_off.set()

    def run(self) -> None:
        """Returns when the pod has ended."""
        self._report("Pending", {"waiting": {"reason": "ContainerCreating"}}, has_address=False)
        self._sleep(PULL_SECONDS)
        ended: Json = {"terminated": {"exitCode": 137, "reason": "ContainerStatusUnknown"}}
        while not self._is_over():
            launch = self._launch()
            if launch is None:
                self._report("Pending", {"waiting": {"reason": "CreateContainerConfigError"}})
                self._sleep(FIRST_BACKOFF_SECONDS)
                continue
            ended = self._run_container(launch)
            if not self._is_over():
                self._back_off(ended)
        self.network.unplug()
        self._report("Failed" if ended["terminated"]["exitCode"] else "Succeeded", ended)
        self._call("DELETE", "", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def _is_over(self) -> bool:
        return self.is_deleted or self._powered_off.is_set()

    def _sleep(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not self._is_over():
            time.sleep(TICK_SECONDS)

    def _back_off(self, ended: Json) -> None:
        self._last_state = ended
        self._report("Running", {"waiting": {"reason": "CrashLoopBackOff"}})
        # The first restart is immediate.
        backoff = FIRST_BACKOFF_SECONDS * 2 ** (len(self.exits) - 2) if self.exits[1:] else 1
        self._sleep(min(backoff, MAX_BACKOFF_SECONDS))

    def _run_container(self, launch: Launch) -> Json:
        """Returns the container's final state."""
        root = self._site.scratch / f"{self.uid}-{len(self.exits)}"
        container = Container(launch, self.network, root, self.log)
        running = {"running": {"startedAt": timestamp()}}
        probe = ReadinessProbe(self._spec["readinessProbe"], self)
        is_terminated = False
        self.is_running = True
        while (code := container.exit_code()) is None:
            if self._powered_off.is_set():
                self.network.unplug()
                container.kill()
            elif self._kill_at is not None and not is_terminated:
                container.terminate()
                is_terminated = True
            elif self._kill_at is not None and time.monotonic() >= self._kill_at:
                container.kill()
            # As with a real kubelet, the address is published only after the process has started.
            time.sleep(TICK_SECONDS)
            self._set_ready(is_ready=probe.passes())
            self._report("Running", running)
        self._set_ready(is_ready=False)
        if not self._powered_off.is_set():
            self.exits.append(Exit(code, is_terminated))
        self.is_running = False
        message = container.termination_message(self._spec["terminationMessagePolicy"])
        reason = "Error" if code else "Completed"
        return {"terminated": {"exitCode": code, "reason": reason, "message": message}}

    def _set_ready(self, *, is_ready: bool) -> None:
        if is_ready != self.is_ready:
            self._ready_since = timestamp()  # `minReadySeconds` counts from here.
        if is_ready and self.first_ready is None:
            self.first_ready = time.monotonic()
        self.is_ready = is_ready

    def _launch(self) -> Launch | None:
        """Returns None if a Secret lacks a value that the container needs."""
        environment = {}
        for variable in self._spec["env"]:
            source = variable.get("valueFrom", {})
            if "fieldRef" in source:
                environment[variable["name"]] = self._field(source["fieldRef"]["fieldPath"])
            elif "secretKeyRef" not in source:
                environment[variable["name"]] = variable.get("value", "")
            elif (secret := self._secret(source["secretKeyRef"])) is not None:
                environment[variable["name"]] = secret
            elif not source["secretKeyRef"].get("optional"):
                return None
        fs_group = self.resource["spec"]["securityContext"].get("fsGroup")
        mounts = {"/etc/resolv.conf": self._site.resolv_conf}
        for mount in self._spec.get("volumeMounts", []):
            mounts[mount["mountPath"]] = self._volume(mount["name"], fs_group)
        return Launch(self._site.program, self.image, self.name, environment, mounts, fs_group)

    def _field(self, path: str) -> str:
        if label := re.fullmatch(r"metadata\.labels\['(.*)'\]", path):
            return str(self.resource["metadata"]["labels"].get(label[1], ""))
        fields = {
            "metadata.name": self.name,
            "spec.nodeName": self.node,
            "status.podIP": self.network.address,
        }
        return fields[path]

    def _secret(self, reference: Json) -> str | None:
        try:
            secret = self._site.api.call("GET", f"{self._site.path}/secrets/{reference['name']}")
        except ApiError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return None
            raise
        value = secret["data"].get(reference["key"])
        return None if value is None else base64.b64decode(value).decode()

    def _volume(self, name: str, fs_group: int | None) -> Path:
        """Like a new disk, a volume belongs to root, and has a folder that nobody else can read."""
        volume = next(it for it in self.resource["spec"]["volumes"] if it["name"] == name)
        folder: Path = self._site.scratch / volume["persistentVolumeClaim"]["claimName"]
        folder.mkdir(exist_ok=True)
        (folder / "lost+found").mkdir(mode=0o700, exist_ok=True)
        if fs_group is not None:
            os.chown(folder, 0, fs_group)
            folder.chmod(0o2775)
        return folder

    def _report(self, phase: str, state: Json, *, has_address: bool = True) -> None:
        ready = {"status": str(self.is_ready), "lastTransitionTime": self._ready_since}
        container = {
            "name": self._spec["name"],
            "image": self.image,
            "imageID": "",
            "ready": self.is_ready,
            "restartCount": max(0, len(self.exits) - ("running" not in state)),
            "state": state,
            "lastState": self._last_state,
        }
        status: Json = {
            "phase": phase,
            "conditions": [{"type": kind, **ready} for kind in ("Ready", "ContainersReady")],
            "containerStatuses": [container],
        }
        if has_address:
            status |= {"podIP": self.network.address, "podIPs": [{"ip": self.network.address}]}
        if status != self._reported:
            self._call("PATCH", "/status", {"metadata": {"uid": self.uid}, "status": status})
            self._reported = status

    def _call(self, method: str, suffix: str, body: Json) -> None:
        if self._powered_off.is_set():
            return
        try:
            self._site.api.call(method, f"{self._site.path}/pods/{self.name}{suffix}", body)
        except ApiError as error:
            # The pod was removed, and another may already have its name.
            is_gone = error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT)
            if not is_gone and "metadata.uid" not in str(error):
                raise


class ReadinessProbe:
    """The probe of one run of a container."""

    def __init__(self, spec: Json, pod: Pod) -> None:
        self._spec = spec
        self._address = pod.network.address
        self._port = pod.port(spec["httpGet"]["port"])
        self._due = time.monotonic() + spec.get("initialDelaySeconds", 0)
        self._passes = False
        self._contradictions = 0

    def passes(self) -> bool:
        """Sends the request if it is due, and returns the current verdict."""
        spec = self._spec
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + spec["periodSeconds"]
            path, timeout = spec["httpGet"]["path"], spec["timeoutSeconds"]
            response = request(self._address, self._port, "GET", path, timeout)
            succeeded = response is not None and response.status < HTTPStatus.BAD_REQUEST
            self._contradictions = 0 if succeeded == self._passes else self._contradictions + 1
            if (
                self._contradictions
                >= spec["successThreshold" if succeeded else "failureThreshold"]
            ):
                self._passes, self._contradictions = succeeded, 0
        return self._passes
