"""Runs examples/service with the manifests of examples/kubernetes under Kubernetes' controllers.

etcd, the API server, the controller manager, the scheduler, kubectl and CoreDNS are real.
The kubelet is a stand-in, and a container is a process in namespaces of its own.

| file | job |
|---|---|
| situations.py | what the operator does, and what must hold |
| service.py | the operator's commands, and the requests of clients |
| observer.py | finds tasks that were lost, began again or ran twice |
| kubelet.py, pod.py | Nodes, volumes, and the life of a pod |
| container.py | a container's process and its files |
| control_plane.py, database.py | the real servers |
| network.py | the bridge, and each pod's address |
| waiting.py | checks with a time limit |
"""
