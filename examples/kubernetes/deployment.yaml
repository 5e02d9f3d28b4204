# Three replicas of examples/service.rs. Generate the cluster key first:
#   kubectl create secret generic sheep --from-literal=cluster-key="$(openssl rand -base64 32)"
apiVersion: v1
kind: Service
metadata:
  name: sheep-nodes
spec:
  clusterIP: None                  # headless: DNS returns the address of every pod
  publishNotReadyAddresses: true   # otherwise pods that start together first form separate clusters
  selector: {app: sheep}
  ports:
  - {name: gossip, port: 7946, protocol: UDP}
  - {name: links, port: 7946, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata:
  name: sheep
spec:
  selector: {app: sheep}
  ports:
  - {name: http, port: 80, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sheep
spec:
  replicas: 3
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}   # a new pod joins before an old pod stops
  selector:
    matchLabels: {app: sheep}
  template:
    metadata:
      labels: {app: sheep}
    spec:
      terminationGracePeriodSeconds: 60   # the time to shut down, including any preStop hook
      topologySpreadConstraints:   # copies can only spread over zones and hosts that have pods
      - topologyKey: topology.kubernetes.io/zone
        maxSkew: 1
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: sheep}}
        matchLabelKeys: [pod-template-hash]   # a rollout ignores the old pods
      - topologyKey: kubernetes.io/hostname
        maxSkew: 1
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: sheep}}
        matchLabelKeys: [pod-template-hash]   # a rollout ignores the old pods
      containers:
      - name: sheep
        image: sheep:1
        resources:
          requests: {cpu: "1", memory: 256Mi}   # adjust both to your tasks, and avoid a CPU limit
        env:
        - {name: HTTP, value: "0.0.0.0:8080"}
        - {name: GOSSIP, value: "0.0.0.0:7946"}
        - {name: SEED, value: "sheep-nodes:7946"}
        - {name: NODE, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: HANDOVER_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        # Before Kubernetes 1.35, run one Deployment for each zone, with a nodeSelector and a fixed value.
        - name: HANDOVER_ZONE   # Kubernetes 1.35 and later copy this label from the pod's host
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        - {name: CLUSTER_KEY, valueFrom: {secretKeyRef: {name: sheep, key: cluster-key}}}
        ports:
        - {name: http, containerPort: 8080}
        - {name: gossip, containerPort: 7946, protocol: UDP}
        - {name: links, containerPort: 7946, protocol: TCP}
        readinessProbe:   # an old pod stops only after a new pod has joined the cluster
          httpGet: {path: /ready, port: http}
          periodSeconds: 2
---
apiVersion: policy/v1
kind: PodDisruptionBudget   # makes `kubectl drain` and Kubernetes upgrades evict one pod at a time
metadata:
  name: sheep
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: sheep}
