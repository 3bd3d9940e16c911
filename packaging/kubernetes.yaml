# Three nodes. How to use it, grow it and shrink it: docs/operations.md.
apiVersion: v1
kind: Service
metadata: {name: gyre}
spec:
  selector: {app: gyre}
  ports:
    - {name: redis, port: 6379}
---
apiVersion: v1
kind: Service
metadata: {name: gyre-nodes}
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {app: gyre}
  ports:
    - {name: peer, port: 16379}
    - {name: http, port: 7379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: gyre}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: gyre}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: gyre}
spec:
  serviceName: gyre-nodes
  replicas: 3
  # No cluster forms before all seeds are there.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels: {app: gyre}
  template:
    metadata:
      labels: {app: gyre}
    spec:
      # The Service would set GYRE_PORT and others, which a node takes for settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # SIGTERM: the node tells its peers, ends its commands, and syncs. It stays a member.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: gyre}
      containers:
        - name: gyre
          image: gyre # the one that you have built and pushed
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: NODES, value: "gyre-nodes.$(NAMESPACE).svc"}
            - {name: GYRE_SEEDS, value: "gyre-0.$(NODES):16379,gyre-1.$(NODES):16379,gyre-2.$(NODES):16379"}
            - {name: GYRE_ANNOUNCE_HOST, value: "$(POD).$(NODES)"}
            - {name: GYRE_ANNOUNCE_PEER_HOST, value: "$(POD).$(NODES)"}
            - {name: GYRE_HTTP_PORT, value: "7379"}
            - {name: GYRE_WORKERS, value: "2"}
            - {name: GYRE_CLUSTER_SECRET, valueFrom: {secretKeyRef: {name: gyre, key: cluster-secret}}}
            - {name: GYRE_REQUIREPASS, valueFrom: {secretKeyRef: {name: gyre, key: password}}}
            - {name: REDISCLI_AUTH, valueFrom: {secretKeyRef: {name: gyre, key: password}}}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: http, containerPort: 7379}
            - {name: peer, containerPort: 16379}
          # /healthz tells of the whole cluster. So it counts only at the start: later it would take the last nodes away in an outage.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 1800
          readinessProbe:
            httpGet: {path: /metrics, port: http}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /metrics, port: http}
            timeoutSeconds: 5
            failureThreshold: 12
          lifecycle:
            # Until the Service sends nobody here any more. Kubernetes 1.30 or later.
            preStop:
              sleep: {seconds: 5}
          resources:
            requests: {cpu: "2", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
