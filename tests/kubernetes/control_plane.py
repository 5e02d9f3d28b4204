"""Kubernetes' own servers, and a client of their API."""

import http.client
import json
import os
import queue
import secrets
import ssl
import subprocess
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from .network import GATEWAY
from .waiting import wait_until

Json = dict[str, Any]

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "coredns")
API_PORT = 6443
ETCD_CLIENTS = "http://127.0.0.1:2379"
ETCD_PEERS = "http://127.0.0.1:2380"
START_SECONDS = 180

# As kubeadm configures it: an answer, also a negative one, is cached for 30 s.
# The template stands for the upstream resolver, which knows no name without a dot.
COREFILE = """.:53 {{
    bind {address}
    errors
    kubernetes cluster.local {{
        kubeconfig {kubeconfig} test
        ttl 30
    }}
    template ANY ANY . {{
        match ^[^.]+[.]$
        rcode NXDOMAIN
        fallthrough
    }}
    cache 30
    loadbalance
}}
"""


class ApiError(Exception):
    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text}")
        self.status = status


def timestamp() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


class ControlPlane:
    """Starts the servers. They end with the process namespace in which the test runs."""

    def __init__(self, folder: Path, logs: Path) -> None:
        folder.mkdir(mode=0o700)
        self._folder = folder
        self._logs = logs
        self._token = secrets.token_hex(16)
        self._kubeconfig = folder / "kubeconfig"
        # Nothing of the user's own Kubernetes or proxy settings is inherited.
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "KUBECONFIG": str(self._kubeconfig),
        }
        self._servers: dict[str, subprocess.Popen[bytes]] = {}
        self._idle: queue.SimpleQueue[http.client.HTTPSConnection] = queue.SimpleQueue()
        self._write_credentials()
        self._tls = ssl.create_default_context(cafile=folder / "cert")
        self._start_api_server()
        self._start_controllers()

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        status, text = self._exchange(method, path, body)
        if status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise ApiError(status, f"{method} {path}: {text}")
        answer: Json = json.loads(text)
        return answer

    def watch(self, path: str) -> Iterator[tuple[str, Json]]:
        """Yields each change of a collection, as its type and the object."""
        # Without a version, the server first waits for its cache to reach etcd's newest revision.
        # With this etcd, the cache of a collection that seldom changes may never do so.
        version = "0"
        while True:
            connection = self._connect(timeout=None)
            self._send(connection, "GET", f"{path}?watch=1&resourceVersion={version}", None)
            for line in connection.getresponse():
                event = json.loads(line)
                if event.get("type", "ERROR") == "ERROR":
                    raise RuntimeError(f"the watch of {path} has failed: {event}")
                version = event["object"]["metadata"]["resourceVersion"]
                yield event["type"], event["object"]
            connection.close()
            time.sleep(1)

    def kubectl(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["kubectl", *arguments],
            env=self._environment,
            input=stdin,
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )

    def _write_credentials(self) -> None:
        subprocess.run(
            [
                *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test"),
                *("-addext", f"subjectAltName=IP:{GATEWAY}", "-keyout", "key", "-out", "cert"),
            ],
            cwd=self._folder,
            capture_output=True,
            check=True,
        )
        (self._folder / "tokens").write_text(f"{self._token},admin,admin,system:masters\n")
        cluster = {"server": f"https://{GATEWAY}:{API_PORT}", "certificate-authority": "cert"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        self._kubeconfig.write_text(json.dumps(config))

    def _start_api_server(self) -> None:
        self._start(
            "etcd",
            "--data-dir=etcd",
            f"--listen-client-urls={ETCD_CLIENTS}",
            f"--advertise-client-urls={ETCD_CLIENTS}",
            f"--listen-peer-urls={ETCD_PEERS}",
            f"--initial-advertise-peer-urls={ETCD_PEERS}",
            f"--initial-cluster=default={ETCD_PEERS}",
        )
        self._start(
            "kube-apiserver",
            f"--etcd-servers={ETCD_CLIENTS}",
            f"--bind-address={GATEWAY}",
            f"--advertise-address={GATEWAY}",
            f"--secure-port={API_PORT}",
            "--cert-dir=.",
            "--tls-cert-file=cert",
            "--tls-private-key-file=key",
            "--token-auth-file=tokens",
            "--service-account-key-file=key",
            "--service-account-signing-key-file=key",
            "--service-account-issuer=test",
            "--service-cluster-ip-range=10.96.0.0/16",
            # Keeps each namespace on its own Nodes.
            "--enable-admission-plugins=PodNodeSelector",
            # The stand-in mounts no tokens.
            "--disable-admission-plugins=ServiceAccount",
            # Copies a Node's zone to its pods, which is the default from 1.35 on.
            "--feature-gates=PodTopologyLabelsAdmission=true",
        )
        wait_until("the API server is ready", START_SECONDS, lambda: self._serves("/readyz"))

    def _start_controllers(self) -> None:
        common = (f"--kubeconfig={self._kubeconfig}", "--leader-elect=false", "--secure-port=0")
        self._start(
            "kube-controller-manager",
            *common,
            "--flex-volume-plugin-dir=plugins",  # It would create the default folder on the host.
            "--kube-api-qps=100",
            "--kube-api-burst=150",
        )
        self._start("kube-scheduler", *common)
        corefile = COREFILE.format(address=GATEWAY, kubeconfig=self._kubeconfig)
        (self._folder / "Corefile").write_text(corefile)
        self._start("coredns", "-conf", "Corefile")
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        wait_until("the controllers run", START_SECONDS, lambda: self._serves(account))

    def _start(self, program: str, *arguments: str) -> None:
        with (self._logs / f"{program}.log").open("w") as log:
            self._servers[program] = subprocess.Popen(
                [program, *arguments],
                env=self._environment,
                cwd=self._folder,
                stdout=log,
                stderr=log,
            )

    def _serves(self, path: str) -> bool:
        for program, server in self._servers.items():
            if server.poll() is not None:
                raise RuntimeError(f"{program} has ended: see {self._logs / program}.log")
        try:
            return self._exchange("GET", path, None)[0] == http.HTTPStatus.OK
        except OSError:
            return False

    def _exchange(self, method: str, path: str, body: Json | None) -> tuple[int, str]:
        while True:
            try:
                connection, is_reused = self._idle.get_nowait(), True
            except queue.Empty:
                connection, is_reused = self._connect(timeout=60), False
            try:
                self._send(connection, method, path, body)
                response = connection.getresponse()
                text = response.read().decode()
            except (OSError, http.client.HTTPException):
                connection.close()
                if is_reused:
                    continue  # The server closes idle connections.
                raise
            self._idle.put(connection)
            return response.status, text

    def _connect(self, timeout: float | None) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(GATEWAY, API_PORT, context=self._tls, timeout=timeout)

    def _send(
        self, connection: http.client.HTTPSConnection, method: str, path: str, body: Json | None
    ) -> None:
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
