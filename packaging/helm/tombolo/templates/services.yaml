{{- define "tombolo.exposure" -}}
type: {{ .type }}
{{- if and .sourceRanges (eq .type "LoadBalancer") }}
loadBalancerSourceRanges: {{ toJson .sourceRanges }}
{{- end }}
{{- end }}

{{- $v := include "tombolo.values" . | fromYaml -}}
# For applications.
apiVersion: v1
kind: Service
metadata:
  {{- include "tombolo.metadata" (list $v $v.name) | nindent 2 }}
  annotations: {{ toJson $v.clients.annotations }}
spec:
  {{- include "tombolo.exposure" $v.clients | nindent 2 }}
  selector: {app: {{ quote $v.name }}}
  ports:
    - {name: client, port: 7101}
    - {name: http, port: 7104}
---
# A new node joins the region through any node that is ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "tombolo.metadata" (list $v (printf "%s-join" $v.name)) | nindent 2 }}
spec:
  selector: {app: {{ quote $v.name }}}
  ports:
    - {name: raft, port: 7102}
---
# Gives each pod a name of its own.
apiVersion: v1
kind: Service
metadata:
  {{- include "tombolo.metadata" (list $v (printf "%s-nodes" $v.name)) | nindent 2 }}
spec:
  clusterIP: None
  # Nodes need each other to become ready.
  publishNotReadyAddresses: true
  selector: {app: {{ quote $v.name }}}
  ports:
    - {name: client, port: 7101}
    - {name: raft, port: 7102}
    - {name: link, port: 7103}
    - {name: http, port: 7104}
{{- if $v.hasLinks }}
{{- range $pod := $v.pods }}
---
# Other regions must reach the leader of each shard, so each pod has an address of its own.
apiVersion: v1
kind: Service
metadata:
  {{- include "tombolo.metadata" (list $v $pod) | nindent 2 }}
  {{- $annotations := deepCopy $v.links.annotations }}
  {{- if and $v.linkDomain (eq $v.links.type "LoadBalancer") }}
  {{- $_ := set $annotations "external-dns.alpha.kubernetes.io/hostname" (printf "%s.%s" $pod $v.linkDomain) }}
  {{- end }}
  annotations: {{ toJson $annotations }}
spec:
  {{- include "tombolo.exposure" $v.links | nindent 2 }}
  # A node that is not ready still tells other regions where the leaders are.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: {{ $pod }}}
  ports:
    - {name: link, port: 7103}
{{- end }}
{{- end }}
