apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "gyre.selector" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "gyre.selector" . }}
