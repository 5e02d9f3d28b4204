"""What an operator does, and what must hold.

After each situation, `Service.verify` checks that every task still counts in one cluster, and
`Service.problems` that none began again or ran twice, and that each pod stopped in order.
"""

import json
import secrets
from collections.abc import Callable

from .control_plane import Json
from .database import start_postgres
from .network import BLACK_HOLE, GATEWAY, dns_lists
from .observer import STEPS_REPEATED_AFTER_CRASH, console
from .pod import Pod
from .service import REPLACE_SECONDS, Service, manifest
from .waiting import check, hold, wait_until

Situation = Callable[[Service], None]

# Longer than the minute after which a node without the strict rules starts alone.
HALT_SECONDS = 70
NOT_MET = "WARN.*has not met its cluster"
HANDSHAKE_FAILS = "the handshake fails, as it does with another key or cluster name"
LOST_WORK = 75


# First starts and ordinary rollouts


def first_start(service: Service) -> None:
    """Three replicas are one cluster from the moment at which each accepts a task."""
    service.set_secret({"cluster-key": service.key})
    service.apply(manifest("deployment"))
    waiting = set(service.wait_for_new_pods(3, known=[]))
    service.tasks.append("count/first")

    def all_have_accepted() -> bool:
        accepted = [pod for pod in waiting if service.request_start(pod, "count/first", timeout=1)]
        waiting.difference_update(accepted)
        return not waiting

    wait_until("each pod accepts the same task", REPLACE_SECONDS, all_have_accepted)
    service.start_tasks()


def single_replica(service: Service) -> None:
    """One replica is ready once DNS lists it, and survives its deletion and a drain of its Node."""
    service.set_secret({"cluster-key": service.key})
    service.apply(manifest("deployment", {"replicas: 3": "replicas: 1"}))
    [first] = service.wait_for_new_pods(1, known=[])
    name = f"sheep-nodes.{service.site.namespace}.svc.cluster.local"
    wait_until("DNS lists the pod", 60, lambda: dns_lists(name, first.network.address))
    wait_until("the pod is ready, now that DNS lists it", 15, lambda: first.is_ready)
    service.start_tasks()

    service.kubectl("delete", "pod", first.name)
    [second] = service.wait_for_new_pods(1, known=[first])
    service.verify()
    service.kubectl("drain", second.node, f"--timeout={REPLACE_SECONDS}s")
    service.wait_for_new_pods(1, known=[second])


def rollout(service: Service) -> None:
    """A new image replaces the pods of the Deployment."""
    service.install(manifest("deployment"))
    _roll_out_new_image(service)


def set_rollout(service: Service) -> None:
    """A new image replaces the pods of the StatefulSet."""
    service.install(manifest("statefulset"))
    _roll_out_new_image(service)


def _roll_out_new_image(service: Service) -> None:
    service.set_image("sheep:2")
    service.wait_for_rollout()
    _check_image(service, "sheep:2")


def _check_image(service: Service, image: str) -> None:
    check(f"three pods run {image}", [pod.image for pod in service.pods()] == [image] * 3)


# New pods that cannot meet the cluster


def new_key(service: Service) -> None:
    """A rollout with another key halts, and says why."""
    old = service.install(manifest("deployment"))
    _roll_out_new_key(service, old, strangers=1, staying=3)


def new_key_in_surge(service: Service) -> None:
    """The rollout also halts if the pods with the new key are the majority."""
    surge = {"maxSurge: 1, maxUnavailable: 0": "maxSurge: 3, maxUnavailable: 1"}
    old = service.install(manifest("deployment", surge))
    _roll_out_new_key(service, old, strangers=3, staying=2)


def _roll_out_new_key(service: Service, old: list[Pod], strangers: int, staying: int) -> None:
    service.set_secret({"cluster-key": secrets.token_hex(32)})
    service.kubectl("rollout", "restart", service.workload)
    _expect_halt(service, old, HANDSHAKE_FAILS, strangers, staying)
    service.set_secret({"cluster-key": service.key})
    service.undo()


def new_name(service: Service) -> None:
    """A rollout with another cluster name halts, and says why."""
    old = service.install(manifest("deployment"))
    service.kubectl("set", "env", service.workload, "HANDOVER_CLUSTER=flock")
    _expect_halt(service, old, HANDSHAKE_FAILS)
    service.undo()


def new_port(service: Service) -> None:
    """A rollout with another port halts, and says why."""
    old = service.install(manifest("deployment"))
    service.apply(manifest("deployment", {"7946": "7947"}))
    _expect_halt(service, old, r"nothing listens at [\d.]+:7947")
    service.undo()


def dns_away(service: Service) -> None:
    """A rollout halts while DNS does not answer, and then completes by itself."""
    old = service.install(manifest("deployment"))
    service.kubelet.use_name_server(BLACK_HOLE)
    service.set_image("sheep:2")
    _expect_halt(service, old, "no address is known from sheep-nodes")
    service.kubelet.use_name_server(GATEWAY)
    service.wait_for_rollout()
    _check_image(service, "sheep:2")


def _expect_halt(
    service: Service, old: list[Pod], cause: str, strangers: int = 1, staying: int = 3
) -> None:
    new = service.wait_for_new_pods(strangers, known=old)

    def is_halted() -> bool:
        # In a cluster of its own, a new pod would run this task a second time.
        accepted = any(service.request_start(pod, service.tasks[0], timeout=1) for pod in new)
        was_ready = any(pod.first_ready for pod in new)
        return not accepted and not was_ready and _count_staying(old) >= staying

    hold("the new pods are unready and start nothing, and the old stay", HALT_SECONDS, is_halted)
    for pod in new:
        service.wait_for_log(pod, f"{NOT_MET}.*{cause}")
    service.observer.wait_until_counting(service.tasks, 30)


def _count_staying(pods: list[Pod]) -> int:
    return sum(pod.is_running and not pod.is_deleted for pod in pods)


# Bad builds


def late_crash(service: Service) -> None:
    """A build that crashes after 30 s replaces no pod of the Deployment."""
    old = service.install(manifest("deployment"))
    _roll_out_crashing_image(service, old, "sheep:crashes-after-30-s", staying=3)


def set_late_crash(service: Service) -> None:
    """A build that crashes after 30 s replaces only one pod of the StatefulSet."""
    old = service.install(manifest("statefulset"))
    _roll_out_crashing_image(service, old, "sheep:crashes-after-30-s", staying=2)


def set_crash(service: Service) -> None:
    """The undo of a StatefulSet's rollout completes, although its new pod never gets ready."""
    old = service.install(manifest("statefulset"))
    _roll_out_crashing_image(service, old, "sheep:crashes-at-once", staying=2)


def _roll_out_crashing_image(service: Service, old: list[Pod], image: str, staying: int) -> None:
    service.set_image(image)

    def has_crashed_twice() -> bool:
        check(f"{staying} old pods stay", _count_staying(old) >= staying)
        return any(pod.exits[1:] for pod in service.kubelet.pods())

    wait_until("the new pod crashes twice", 2 * REPLACE_SECONDS, has_crashed_twice)
    service.observer.wait_until_counting(service.tasks, 30)
    service.undo()
    _check_image(service, "sheep:1")


def failing_check(service: Service) -> None:
    """A pod that never passes the service's own check gets no task."""
    old = service.install(manifest("deployment"))
    service.kubectl("set", "env", service.workload, f"UPSTREAM={GATEWAY}:1")  # A closed port.
    [new] = service.wait_for_new_pods(1, known=old)
    # Until it has joined, it would get no task in any case.
    wait_until("the new pod joins", REPLACE_SECONDS, lambda: service.is_one_cluster([*old, new]))
    service.start_tasks()
    # The tasks of a pod that drains avoid it too.
    service.kubectl("delete", "pod", old[0].name)
    service.observer.wait_until_counting(service.tasks, 30)
    check("the new pod was never ready", new.first_ready is None)
    check("the new pod ran no task", new not in service.observer.pods_with_tasks)
    service.undo()


# All pods stop


def delete_all(service: Service) -> None:
    """The pods of the Deployment keep their tasks until their successors are there."""
    old = service.install(manifest("deployment"))
    service.kubectl("delete", "pods", "--selector=app=sheep")
    service.wait_for_new_pods(3, known=old)


def set_delete_all(service: Service) -> None:
    """The tasks of the StatefulSet continue from its volumes."""
    old = service.install(manifest("statefulset"))
    service.kubectl("delete", "pods", "--selector=app=sheep")
    service.wait_for_new_pods(3, known=old)


def recreate_with_postgres(service: Service) -> None:
    """With Postgres, the tasks survive a rollout that first stops all pods."""
    url = start_postgres(service.site.scratch / "postgres", service.site.logs / "postgres.log")
    service.install(manifest("postgres"), database_url=url)
    recreate = {"spec": {"strategy": {"type": "Recreate", "rollingUpdate": None}}}
    service.kubectl("patch", service.workload, "--patch", json.dumps(recreate))
    _roll_out_new_image(service)


def lost_work(service: Service) -> None:
    """Without storage, scaling to zero loses the tasks, and the pods' status names each of them."""
    pods = service.install(manifest("deployment"))
    service.exit_codes.add(LOST_WORK)
    service.kubectl("scale", service.workload, "--replicas=0")
    service.wait_until_ended(pods)
    wait_until("the pods' status has their end", 30, lambda: all(map(_termination, pods)))
    losers = [pod for pod in pods if _termination(pod)["exitCode"] == LOST_WORK]
    messages = "\n".join(_termination(pod).get("message", "") for pod in losers)
    for pod in losers:
        # Without a termination log, the end of the log stands in, which may be about anything.
        is_fallback = pod.log.read_text().endswith(_termination(pod).get("message", ""))
        check(f"{pod.name} wrote a termination log", not is_fallback)
    logs = [line for pod in losers for line in pod.log.read_text().splitlines()]
    errors = "\n".join(line for line in logs if "ERROR" in line)
    for task in service.tasks:
        check(f"the status of a pod that exited with {LOST_WORK} names {task}", task in messages)
        check(f"an error in that pod's log names {task}", task in errors)
    service.tasks.clear()


def _termination(pod: Pod) -> Json:
    ended: Json = pod.resource["status"]["containerStatuses"][0]["state"].get("terminated", {})
    return ended


# Lost Nodes, whose pods stay in DNS


def two_nodes_lost(service: Service) -> None:
    """The last pod takes over all tasks, and its replacement joins it without a majority."""
    old = service.install(manifest("deployment"))
    survivor, *lost = old
    check("each pod has its own Node", len({pod.node for pod in old}) == len(old))
    service.observer.repeatable_steps = STEPS_REPEATED_AFTER_CRASH
    _lose_nodes(service, lost)
    service.observer.wait_until_counting(service.tasks, REPLACE_SECONDS)
    service.observer.repeatable_steps = 0
    service.kubectl("delete", "pod", survivor.name)
    service.wait_for_new_pods(1, known=old)


def all_nodes_lost(service: Service) -> None:
    """A replacement that can meet nobody names the command that lets it start."""
    service.set_secret({"cluster-key": service.key})
    service.apply(manifest("deployment"))
    old = service.wait_for_new_pods(3, known=[])
    service.wait_until_ready(old)
    _lose_nodes(service, old)
    service.kubelet.add_node()
    # Kubernetes itself would replace the pods after five more minutes.
    service.kubectl("delete", "pod", old[0].name, "--wait=false")
    [new] = service.wait_for_new_pods(1, known=old)
    service.wait_for_log(new, f"{NOT_MET}.*handover stop-waiting {new.name}")
    check("the replacement waits", new.first_ready is None)
    answer = console(new, f"/api/node/stop-waiting?node={new.name}", "POST")
    check("the console accepts the command", answer is not None)
    wait_until("the replacement is ready", 15, lambda: new.is_ready)
    service.start_tasks()


def _lose_nodes(service: Service, pods: list[Pod]) -> None:
    """Returns once Kubernetes has noticed, so that it schedules no pod there."""
    for pod in pods:
        service.kubelet.lose_node(pod.node)
    service.note(f"lost: {', '.join(pod.node for pod in pods)}")

    def is_tainted(pod: Pod) -> bool:
        return "taints" in service.site.api.call("GET", f"/api/v1/nodes/{pod.node}")["spec"]

    wait_until("the lost Nodes are tainted", REPLACE_SECONDS, lambda: all(map(is_tainted, pods)))


# The longest come first, so that they do not run alone at the end.
SITUATIONS: tuple[Situation, ...] = (
    dns_away,
    set_rollout,
    set_late_crash,
    rollout,
    two_nodes_lost,
    new_key_in_surge,
    set_delete_all,
    recreate_with_postgres,
    set_crash,
    new_key,
    new_name,
    new_port,
    late_crash,
    failing_check,
    lost_work,
    all_nodes_lost,
    delete_all,
    single_replica,
    first_start,
)
