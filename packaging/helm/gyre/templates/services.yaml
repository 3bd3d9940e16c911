apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "gyre.selector" . }}
spec:
  selector: {{ include "gyre.selector" . }}
  ports:
    - {name: redis, port: 6379}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{ include "gyre.selector" . }}
spec:
  clusterIP: None
  # Nodes become ready only after they have discovered each other.
  publishNotReadyAddresses: true
  selector: {{ include "gyre.selector" . }}
  ports:
    - {name: peer, port: 16379}
    - {name: http, port: 7379}
