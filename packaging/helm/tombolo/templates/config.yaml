{{- $v := include "tombolo.values" . | fromYaml -}}
# The image has no shell, so each pod finds its file by its name, and by the variable START of first-start.yaml.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "tombolo.metadata" (list $v (printf "%s-config" $v.name)) | nindent 2 }}
data:
  {{- range $index, $pod := $v.pods }}
  {{ $pod }}.join.toml: |
    {{- include "tombolo.file" (list $v $index false) | nindent 4 }}
  {{- if $v.mayCreate }}
  {{ $pod }}.create.toml: |
    {{- include "tombolo.file" (list $v $index (eq (index $v.nodes $index | int) 1)) | nindent 4 }}
  {{- end }}
  {{- end }}
