{{/* Takes $v and the name of an object. Ends within its labels. */}}
{{- define "tombolo.metadata" -}}
{{- $v := first . -}}
name: {{ last . | quote }}
namespace: {{ $v.namespace | quote }}
labels:
  app.kubernetes.io/name: tombolo
  app.kubernetes.io/instance: {{ $v.name | quote }}
{{- end }}

{{/* The fields that all pods have. They meet the Pod Security Standard "restricted". */}}
{{- define "tombolo.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- $fixed := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
  {{- merge (deepCopy .podSecurityContext) $fixed | toYaml | nindent 2 }}
{{- with .image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick . "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers have. */}}
{{- define "tombolo.container" -}}
image: {{ printf "%s:%s" (required "image.repository: is missing; set the name under which you have pushed the image" .image.repository) .version | quote }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}
