"""Stands in for the kubelets of one namespace's Nodes, and for its storage provisioner."""

import threading

from .control_plane import Json, timestamp
from .network import GATEWAY
from .pod import Pod, Site
from .waiting import Threads

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
HEARTBEAT_SECONDS = 10
ZONES = "abc"


class Kubelet:
    """Creates the namespace, with one Node in each zone that no other namespace uses."""

    def __init__(self, site: Site, threads: Threads) -> None:
        self._site = site
        self._threads = threads
        self._pods: dict[str, Pod] = {}
        self._workers: list[threading.Thread] = []
        self._nodes: list[str] = []
        self._lost: set[str] = set()
        self.use_name_server(GATEWAY)
        selector = {"scheduler.alpha.kubernetes.io/node-selector": f"pool={site.namespace}"}
        metadata = {"name": site.namespace, "annotations": selector}
        site.api.call("POST", "/api/v1/namespaces", {"metadata": metadata})
        for _ in ZONES:
            self.add_node()
        threads.repeat(HEARTBEAT_SECONDS, self._send_heartbeats)
        threads.start(self._run_pods)
        threads.start(self._provision_volumes)

    def pods(self) -> list[Pod]:
        """Returns every pod that was ever scheduled, the oldest first."""
        return list(self._pods.values())

    def use_name_server(self, address: str) -> None:
        """Running pods see the change too."""
        self._site.resolv_conf.write_text(
            f"search {self._site.namespace}.svc.cluster.local svc.cluster.local cluster.local\n"
            f"nameserver {address}\noptions ndots:5\n"
        )

    def add_node(self) -> None:
        name = f"{self._site.namespace}-{len(self._nodes)}"
        labels = {
            "pool": self._site.namespace,
            "kubernetes.io/hostname": name,
            "topology.kubernetes.io/zone": ZONES[len(self._nodes) % len(ZONES)],
        }
        capacity = {"cpu": "16", "memory": "64Gi", "pods": "110"}
        ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": timestamp()}
        node = {
            "metadata": {"name": name, "labels": labels},
            "status": {"capacity": capacity, "allocatable": capacity, "conditions": [ready]},
        }
        lease = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": timestamp()}
        self._site.api.call("POST", LEASES, {"metadata": {"name": name}, "spec": lease})
        self._site.api.call("POST", "/api/v1/nodes", node)
        self._nodes.append(name)

    def lose_node(self, name: str) -> None:
        """The machine is gone. Its pods stay in the API, and so in DNS."""
        self._lost.add(name)
        for pod in self.pods():
            if pod.node == name:
                pod.power_off()

    def stop(self) -> None:
        for name in self._nodes:
            self.lose_node(name)
        for worker in self._workers:
            worker.join()

    def _send_heartbeats(self) -> None:
        for name in set(self._nodes) - self._lost:
            self._site.api.call("PATCH", f"{LEASES}/{name}", {"spec": {"renewTime": timestamp()}})

    def _run_pods(self) -> None:
        for change, resource in self._site.api.watch(f"{self._site.path}/pods"):
            uid, node = resource["metadata"]["uid"], resource["spec"].get("nodeName")
            if node is None or node in self._lost:
                continue
            is_new = uid not in self._pods
            if is_new:
                self._pods[uid] = Pod(self._site, resource)
            self._pods[uid].update(resource, is_removed=change == "DELETED")
            if is_new:
                self._workers.append(self._threads.start(self._pods[uid].run))

    def _provision_volumes(self) -> None:
        for change, claim in self._site.api.watch(f"{self._site.path}/persistentvolumeclaims"):
            if change == "ADDED":
                self._site.api.call("POST", "/api/v1/persistentvolumes", self._volume_for(claim))

    def _volume_for(self, claim: Json) -> Json:
        metadata = claim["metadata"]
        spec = {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "claimRef": {field: metadata[field] for field in ("namespace", "name", "uid")},
            "hostPath": {"path": str(self._site.scratch / metadata["name"])},
        }
        return {"metadata": {"name": metadata["uid"]}, "spec": spec}
