{{- /* Refuses values that do not fit together. values.schema.json checks each value on its own. */}}
{{- $v := include "tombolo.values" . | fromYaml }}

{{- $owners := dict }}
{{- range $name, $entry := $v.regions }}
  {{- if eq $name "user" }}{{ fail "regions: certificates use the name `user` for users; choose another name" }}{{ end }}
  {{- if and (gt (len $v.regions) 1) (not $entry.hasLinks) }}
    {{- fail (printf "regions.%s: other regions cannot reach it; set its linkDomain or its linkAddresses" $name) }}
  {{- end }}
  {{- range append $entry.linkAddresses (printf "the number %d" (int $entry.number)) }}
    {{- if hasKey $owners . }}
      {{- fail (printf "regions: %s and %s both have %s; each region needs its own" (get $owners .) $name .) }}
    {{- end }}
    {{- $_ := set $owners . $name }}
  {{- end }}
{{- end }}

{{- if and $v.mayCreate (not (has 1.0 $v.nodes)) }}
  {{- fail "nodes: only node 1 creates a region; number the nodes from 1" }}
{{- end }}

{{- if ne (hasPrefix "/" $v.backup.destination) (not (empty $v.backup.volumeClaim)) }}
  {{- fail "backup: set either a destination that begins with s3://, or a directory as the destination and a volumeClaim to mount there" }}
{{- end }}
{{- if and $v.backup.follow (not $v.backup.destination) }}
  {{- fail (printf "backup.follow: region %s has no backup.destination; set both in the entry of the region that is backed up" $v.region) }}
{{- end }}
{{- if and $v.backup.destination (not (or $v.backup.schedule $v.backup.follow)) }}
  {{- fail "backup: nothing would write to the destination; set backup.schedule or backup.follow" }}
{{- end }}
{{- if and $v.backup.destination $v.encryption.secret (not (or $v.backup.encryptTo $v.backup.acceptUnencrypted)) }}
  {{- fail "backup.encryptTo: the nodes encrypt their files, but their backups would not be encrypted; list a public key of age, or set backup.acceptUnencrypted" }}
{{- end }}

{{- if and $v.hasLinks (eq $v.links.type "LoadBalancer") (not $v.links.sourceRanges) }}
  {{- fail "links.sourceRanges: the load balancers would accept all addresses; list the ranges from which the other regions connect, or 0.0.0.0/0 for all" }}
{{- end }}
{{- if and (eq $v.clients.type "LoadBalancer") (not $v.clients.sourceRanges) }}
  {{- fail "clients.sourceRanges: the load balancer would accept all addresses; list the ranges from which applications connect, or 0.0.0.0/0 for all" }}
{{- end }}

{{- if and $v.zones.enabled (not $v.zones.hasFeatureGate) (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) }}
  {{- fail "zones.enabled: pods learn their zone from Kubernetes 1.35 on; on 1.33 and 1.34, turn on the feature gate PodTopologyLabelsAdmission, and set zones.hasFeatureGate" }}
{{- end }}
