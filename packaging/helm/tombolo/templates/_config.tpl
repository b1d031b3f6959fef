{{/* The settings that all nodes of the region share, as TOML. */}}
{{- define "tombolo.settings" -}}
{{- $service := printf "%s.%s" .name .namespace }}
{{- $hosts := list .name $service (printf "%s.svc" $service) (printf "%s.svc.cluster.local" $service) }}
{{- $own := dict
  "cluster_id" .cluster
  "region" .region
  "shards" .shards
  "join" (.join | default false)
  "data_dir" "/var/lib/tombolo/node"
  "cluster_key_file" "/etc/tombolo/cluster.key"
  "tls.ca" "/etc/tombolo/ca.crt"
  "api.http_hosts" (concat $hosts .httpHosts .certManager.dnsNames | uniq)
}}
{{- range $key, $_ := .settings }}
  {{- if or (hasKey $own $key) (regexMatch `^(advertise|cluster_key|insecure|join_at|listen\..*|node_id|nodes|regions|storage\.key_.*|tls\.cert|tls\.key|zone)$` $key) }}
    {{- fail (printf "settings: the chart decides `%s`; remove it, and see docs/reference/helm.md#settings for the value that replaces it" $key) }}
  {{- end }}
{{- end }}
{{- if and (hasKey .settings "access.admins") (empty (get .settings "access.admins")) }}
  {{- fail "settings: a node that other pods can reach needs access control; name a user in `access.admins`, or remove that setting" }}
{{- end }}
{{- /* Other Kubernetes clusters cannot resolve the names that nodes report. The wait lets Services notice that a pod stops. */}}
{{- $defaults := dict "access.admins" (list "admin") "replication.learn_addresses" false "drain.initial_wait" "5s" }}
{{- range $key, $value := mergeOverwrite $defaults .settings $own }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{/* Takes regions by name. */}}
{{- define "tombolo.regions" -}}
{{- range $name, $region := . }}

[[regions]]
name = {{ quote $name }}
number = {{ int $region.number }}
link = {{ toJson $region.linkAddresses }}
{{- end }}
{{- end }}

{{/* Takes $v and the number of a node. Empty for no. */}}
{{- define "tombolo.isEncrypted" -}}
{{- $encryption := (first .).encryption }}
{{- if and $encryption.secret (not (has (last .) $encryption.exceptNodes)) }}yes{{ end }}
{{- end }}

{{/* What the volume of each pod must contain, as JSON. */}}
{{- define "tombolo.volumes" -}}
{{- $all := dict }}
{{- range $index, $number := .nodes }}
  {{- $kind := ternary "without" "with" (empty (include "tombolo.isEncrypted" (list $ $number))) }}
  {{- $_ := set $all (index $.pods $index) (printf "node %d %s encryption" (int $number) $kind) }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* Takes $v, the index of a pod, and whether its node may create the region. */}}
{{- define "tombolo.file" -}}
{{- $v := index . 0 }}
{{- $pod := index $v.pods (index . 1) }}
{{- $number := index $v.nodes (index . 1) }}
{{- $nodes := printf "%s-nodes.%s.svc" $v.name $v.namespace }}
{{- $host := printf "%s.%s" $pod $nodes }}
{{- $files := ternary (printf "node-%d.%s" (int $number) $v.region) $pod (empty $v.certManager.issuerRef) }}
{{- include "tombolo.settings" $v | trim }}
tls.cert = "/etc/tombolo/{{ $files }}.crt"
tls.key = "/etc/tombolo/{{ $files }}.key"
{{- if include "tombolo.isEncrypted" (list $v $number) }}
storage.key_file = "/run/tombolo-keys/master.key"
{{- end }}
{{- if $v.settings.detach_as }}
{{- /* All nodes of a copy have new addresses, so none becomes ready before they have met. */}}
join_at = "{{ without $v.pods $pod | first | default $pod }}.{{ $nodes }}:7102"
{{- else if not (index . 2) }}
join_at = "{{ $v.name }}-join.{{ $v.namespace }}.svc:7102"
{{- end }}
{{- if ne (int $number) 1 }}
advertise = "{{ $host }}"
{{- else }}
{{- /* The volume of a node 1 that the former manifests have started does not record which node it belongs to. */}}
node_id = 1

[[nodes]]
id = 1
client = "{{ $host }}:7101"
raft = "{{ $host }}:7102"
link = "{{ $host }}:7103"
http = "{{ $host }}:7104"
{{- end }}
{{- include "tombolo.regions" $v.regions }}
{{- end }}
