{{- $v := include "tombolo.values" . | fromYaml }}
{{- if $v.monitoring.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "tombolo.metadata" (list $v $v.name) | nindent 2 }}
    {{- with $v.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {app: {{ quote $v.name }}}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      scheme: https
      interval: 15s
      # A pod that does not run must count as down.
      filterRunning: false
      authorization:
        credentials: {name: {{ quote $v.monitoring.tokenSecret }}, key: token}
      tlsConfig:
        serverName: {{ quote $v.serverName }}
        ca:
          secret: {name: {{ quote $v.secret }}, key: ca.crt}
      # The operator renames a metric's label `namespace`, by which the alerts tell Tombolo's namespaces apart.
      metricRelabelings:
        - {action: replace, sourceLabels: [exported_namespace], regex: (.+), targetLabel: namespace}
      # The alerts and dashboards need these labels.
      relabelings:
        - {action: replace, targetLabel: job, replacement: "tombolo-{{ $v.region }}"}
        - {action: replace, targetLabel: cluster, replacement: {{ $v.settings.detach_as | default $v.cluster | quote }}}
        - {action: replace, targetLabel: region, replacement: {{ quote $v.region }}}
        {{- range $index, $pod := $v.pods }}
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          regex: {{ $pod }}
          targetLabel: node
          replacement: "{{ $v.region }}-{{ index $v.nodes $index | int }}"
        {{- end }}
{{- if $v.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "tombolo.metadata" (list $v $v.name) | nindent 2 }}
    {{- with $v.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
{{- end }}
{{- if $v.monitoring.dashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tombolo.metadata" (list $v (printf "%s-dashboards" $v.name)) | nindent 2 }}
    grafana_dashboard: "1"
data:
  {{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
  tombolo-{{ base $path }}: {{ $.Files.Get $path | quote }}
  {{- end }}
{{- end }}
