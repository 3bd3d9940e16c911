# A three-node cluster. See docs/operations/installation.md for how to deploy and scale it.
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
  # Nodes become ready only after they have discovered each other.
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
  # Start all pods at once, because the cluster bootstraps only when all seeds are reachable.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels: {app: gyre}
  template:
    metadata:
      labels: {app: gyre}
    spec:
      # Service links would set GYRE_PORT and similar variables, which a node would read as settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # On SIGTERM a node notifies its peers, finishes running commands, and syncs its data. It remains a cluster member.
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
          image: gyre # replace with the image that you have built and pushed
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
          # /healthz reports on the whole cluster, so only the startup probe uses it. In the other probes, it would take the
          # surviving nodes out of service during an outage.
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
            # Wait until the Service stops routing new connections to this pod. Needs Kubernetes 1.30 or later.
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
