# Scales the Deployment `shop` to 50 waiting or running tasks for each pod. Not tested in a cluster.
#
# A kind that no node runs is no backlog. To scale a group of workers up from zero, query
# handover_cluster_kind_tasks with their kinds and state="waiting" instead.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: { name: shop }
spec:
  scaleTargetRef: { name: shop }
  minReplicaCount: 2 # never 0, because the nodes report the metric
  maxReplicaCount: 20
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        threshold: "50" # a little below the nodes' max_running
        ignoreNullValues: "false" # an unknown backlog is not an empty one
        query: >-
          sum(max by (kind) (handover_cluster_backlog{job="shop"}))
          + sum(max by (kind) (handover_cluster_kind_tasks{job="shop", state="running"}))
