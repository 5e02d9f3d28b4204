"""A bridge in this process's network namespace, and one more namespace for each pod.

No namespace has a default route or a link to the host, so no packet can leave the test.
"""

import ctypes
import http.client
import ipaddress
import itertools
import socket
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

SUBNET = ipaddress.IPv4Network("10.244.0.0/16")
# The address of the bridge, on which the control plane, DNS and Postgres listen.
GATEWAY = str(SUBNET[1])
GATEWAY_MAC = "02:00:00:00:00:01"
# Like every address without a pod, this one drops all packets.
BLACK_HOLE = str(SUBNET[2])
CLONE_NEWNET = 0x40000000

# No address is used twice, so a pod never answers for one that has gone.
_pod_numbers = itertools.count(256)


@dataclass(frozen=True)
class Response:
    status: int
    body: str


def create_bridge() -> None:
    _ip(
        "link set lo up",
        f"link add pods address {GATEWAY_MAC} type bridge",
        f"address add {GATEWAY}/32 dev pods",
        "link set pods up",
        f"route add blackhole {SUBNET}",
    )
    # Pods reach each other only through the gateway. These settings belong to the namespace.
    settings = {"ip_forward": 1, "conf/all/send_redirects": 0, "conf/pods/send_redirects": 0}
    for name, value in settings.items():
        Path("/proc/sys/net/ipv4", name).write_text(str(value))


class PodNetwork:
    """A pod's network namespace. An idle process keeps it while the container restarts."""

    def __init__(self) -> None:
        number = next(_pod_numbers)
        self.address = str(SUBNET[number])
        self._link = f"pod{number}"
        self._holder = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", "echo && exec sleep infinity"], stdout=subprocess.PIPE
        )
        assert self._holder.stdout
        with self._holder.stdout as started:
            if not started.readline():
                raise RuntimeError("cannot create a network namespace")
        self._namespace = Path(f"/proc/{self._holder.pid}/ns/net")
        # Put this before a command to run it in the pod's network.
        self.enter = ("nsenter", f"--net={self._namespace}")
        # Neighbours are permanent, because all namespaces of a host share one small ARP cache.
        mac = f"02:00:00:01:{number >> 8:02x}:{number & 255:02x}"
        inner_end = f"name eth0 address {mac} netns {self._holder.pid}"
        _ip(
            f"link add {self._link} type veth peer {inner_end}",
            f"link set {self._link} master pods up",
            f"route add {self.address}/32 dev pods",
            f"neighbour add {self.address} lladdr {mac} dev pods nud permanent",
        )
        _ip(
            "link set lo up",
            f"address add {self.address}/32 dev eth0",
            "link set eth0 up",
            f"route add {SUBNET} via {GATEWAY} dev eth0 onlink",
            f"neighbour add {GATEWAY} lladdr {GATEWAY_MAC} dev eth0 nud permanent",
            prefix=self.enter,
        )

    def request_on_loopback(self, port: int, method: str, path: str) -> Response | None:
        """Sends a request from inside the pod, as `kubectl port-forward` does."""

        def from_inside() -> Response | None:
            try:
                with self._namespace.open() as namespace:
                    if ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) != 0:
                        raise RuntimeError("cannot enter a pod's network namespace")
            except OSError:
                return None  # The pod has gone.
            return request("127.0.0.1", port, method, path)

        # `setns` moves only the calling thread.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(from_inside).result()

    def unplug(self) -> None:
        """Makes the address a black hole, without a last packet to any peer."""
        if self._holder.poll() is None:
            _ip(f"route del {self.address}/32 dev pods", f"link del {self._link}")
            self._holder.kill()
            self._holder.wait()


def request(address: str, port: int, method: str, path: str, timeout: float = 3) -> Response | None:
    """Returns None if no response arrives."""
    connection = http.client.HTTPConnection(address, port, timeout=timeout)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return Response(response.status, response.read().decode())
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def dns_lists(name: str, address: str) -> bool:
    """Asks the cluster's DNS, whose cache the pods share."""
    header = struct.pack("!6H", 1, 0x0100, 1, 0, 0, 0)  # One recursive question.
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = header + labels + struct.pack("!B2H", 0, 1, 1)  # Type A, class IN.
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(1)
        client.sendto(query, (GATEWAY, 53))
        try:
            return socket.inet_aton(address) in client.recv(512)[len(query) :]
        except TimeoutError:
            return False


def _ip(*commands: str, prefix: tuple[str, ...] = ()) -> None:
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
