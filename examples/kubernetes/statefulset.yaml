# Three replicas of examples/service in the mode `quorum`, in which no task runs twice. Each pod has a
# volume, so the tasks survive a stop of all pods. Generate the cluster key first:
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
kind: StatefulSet
metadata:
  name: sheep
spec:
  serviceName: sheep-nodes
  replicas: 3
  podManagementPolicy: Parallel   # otherwise a crashing pod blocks the undo of its own rollout
  minReadySeconds: 40             # a build that crashes within this time replaces only one pod
  selector:
    matchLabels: {app: sheep}
  template:
    metadata:
      labels: {app: sheep}
    spec:
      terminationGracePeriodSeconds: 60   # the drain budget, and 15 s to finish; add any preStop hook
      securityContext:   # lets an image that does not run as root write to its volume
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
      topologySpreadConstraints:   # copies can only spread over zones and hosts that have pods
      - topologyKey: topology.kubernetes.io/zone
        maxSkew: 1
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: sheep}}
      - topologyKey: kubernetes.io/hostname
        maxSkew: 1
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: sheep}}
      containers:
      - name: sheep
        image: sheep:1
        terminationMessagePolicy: FallbackToLogsOnError   # `kubectl describe` shows why it ended
        resources:
          requests: {cpu: "1", memory: 256Mi}   # adjust both to your tasks
        env:
        - {name: HANDOVER_HTTP, value: "0.0.0.0:8080"}
        - {name: HANDOVER_LISTEN, value: "0.0.0.0:7946"}
        - {name: HANDOVER_ADVERTISE, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: HANDOVER_SEEDS, value: "sheep-nodes:7946"}
        - {name: HANDOVER_DRAIN_BUDGET, value: "45"}   # how long a pod waits for a successor
        - {name: HANDOVER_VOTERS, value: "sheep-0,sheep-1,sheep-2"}
        - {name: HANDOVER_DATA_DIR, value: /data}
        - {name: HANDOVER_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: HANDOVER_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - name: HANDOVER_ZONE   # Kubernetes 1.35 and later copy this label from the pod's host
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        - {name: HANDOVER_KEY, valueFrom: {secretKeyRef: {name: sheep, key: cluster-key}}}
        - name: HANDOVER_SECOND_KEY   # in the Secret only while you rotate the key
          valueFrom: {secretKeyRef: {name: sheep, key: second-key, optional: true}}
        ports:
        - {name: http, containerPort: 8080}
        - {name: gossip, containerPort: 7946, protocol: UDP}
        - {name: links, containerPort: 7946, protocol: TCP}
        volumeMounts:
        - {name: data, mountPath: /data}
        readinessProbe:   # succeeds when the next voter may start or restart: 15 s after this pod started
          httpGet: {path: /next, port: http}
          periodSeconds: 2
          # Before Kubernetes 1.34, a parallel rollout ignores minReadySeconds. There, enable the
          # next line instead. It also keeps each pod of a first start unready for that long.
          # initialDelaySeconds: 40
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: 1Gi}   # adjust it to your tasks' states
---
apiVersion: policy/v1
kind: PodDisruptionBudget   # makes `kubectl drain` and Kubernetes upgrades evict one pod at a time
metadata:
  name: sheep
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: sheep}
