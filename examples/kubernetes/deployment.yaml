# Three replicas of examples/service, whose tasks are only in memory: they survive as long as one pod
# runs. For production, prefer postgres.yaml. Generate the cluster key first:
#   kubectl create secret generic sheep --from-literal=cluster-key="$(openssl rand -base64 32)"
apiVersion: v1
kind: Service
metadata:
  name: sheep-nodes
spec:
  clusterIP: None                  # headless: DNS returns the address of every pod
  publishNotReadyAddresses: true   # pods must find each other before they are ready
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
  minReadySeconds: 40   # a build that crashes within this time replaces no old pod
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}   # a new pod joins before an old pod stops
  selector:
    matchLabels: {app: sheep}
  template:
    metadata:
      labels: {app: sheep}
    spec:
      terminationGracePeriodSeconds: 60   # the drain budget, and 15 s to finish; add any preStop hook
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
        terminationMessagePolicy: FallbackToLogsOnError   # `kubectl describe` shows why it ended
        resources:
          requests: {cpu: "1", memory: 256Mi}   # adjust both to your tasks, and avoid a CPU limit
        env:
        - {name: HANDOVER_HTTP, value: "0.0.0.0:8080"}
        - {name: HANDOVER_LISTEN, value: "0.0.0.0:7946"}
        - {name: HANDOVER_ADVERTISE, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: HANDOVER_SEEDS, value: "sheep-nodes:7946"}
        - {name: HANDOVER_IN_MEMORY, value: "1"}   # accepts that a stop of all pods loses the tasks
        - {name: HANDOVER_DRAIN_BUDGET, value: "45"}   # how long a pod waits for a successor
        - {name: HANDOVER_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: HANDOVER_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        # Before Kubernetes 1.35, run one Deployment for each zone, with a nodeSelector and a fixed value.
        - name: HANDOVER_ZONE   # Kubernetes 1.35 and later copy this label from the pod's host
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        - {name: HANDOVER_KEY, valueFrom: {secretKeyRef: {name: sheep, key: cluster-key}}}
        - name: HANDOVER_SECOND_KEY   # in the Secret only while you rotate the key
          valueFrom: {secretKeyRef: {name: sheep, key: second-key, optional: true}}
        ports:
        - {name: http, containerPort: 8080}
        - {name: gossip, containerPort: 7946, protocol: UDP}
        - {name: links, containerPort: 7946, protocol: TCP}
        readinessProbe:   # a pod that has not met its cluster is unready, which halts the rollout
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
