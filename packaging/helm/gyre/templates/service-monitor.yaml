{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.serviceMonitor.labels }}
spec:
  # The rules in contrib/alerts.yml expect the job `gyre`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{ include "gyre.selector" . }}
  endpoints:
    - {port: http, path: /metrics}
{{- end }}
