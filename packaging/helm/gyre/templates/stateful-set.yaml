apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "gyre.selector" . }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # Start all pods at once, because the cluster bootstraps only when all seeds are reachable.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "gyre.selector" . }}
  template:
    metadata:
      labels: {{ include "gyre.selector" . }}
    spec:
      # Service links would set GYRE_PORT and similar variables, which a node would read as settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # On SIGTERM a node notifies its peers, finishes running commands, and syncs its data. It remains a cluster member.
      terminationGracePeriodSeconds: 60
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        {{- range compact (list "kubernetes.io/hostname" (ternary .Values.zones.label "" .Values.zones.enabled)) }}
        - maxSkew: 1
          topologyKey: {{ . }}
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{ include "gyre.selector" $ }}
        {{- end }}
      containers:
        - name: gyre
          image: {{ .Values.image | quote }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: GYRE_SEEDS, value: "{{ include "gyre.seeds" . }}"}
            - {name: GYRE_ANNOUNCE_HOST, value: "$(POD).{{ include "gyre.domain" . }}"}
            # A pod with an empty volume is recognized by this name, and rebuilds its data.
            - {name: GYRE_ANNOUNCE_PEER_HOST, value: "$(POD).{{ include "gyre.domain" . }}"}
            - {name: GYRE_HTTP_PORT, value: "7379"}
            - {name: GYRE_CLUSTER_SECRET_FILE, value: "/secrets/cluster-secret"}
            - {name: GYRE_REQUIREPASS_FILE, value: "/secrets/password"}
            {{- if .Values.zones.enabled }}
            - {name: GYRE_RACK, valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ .Values.zones.label }}']"}}}
            {{- end }}
            {{- range $name, $value := .Values.settings }}
            - {name: GYRE_{{ $name | upper | replace "-" "_" }}, value: {{ $value | quote }}}
            {{- end }}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: http, containerPort: 7379}
            - {name: peer, containerPort: 16379}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 12
          # A pod is ready once it has caught up, so that it is safe to stop the next one.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            # Wait until the Service stops routing new connections to this pod.
            preStop:
              sleep: {seconds: 5}
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /secrets, readOnly: true}
      volumes:
        - name: secrets
          secret: {secretName: {{ .Values.secretName | default .Release.Name | quote }}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size | quote }}}
