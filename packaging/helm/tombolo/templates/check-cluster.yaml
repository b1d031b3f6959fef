{{- /*
Refuses changes that would harm what already runs. Every namespace has the ConfigMap below, so these checks are omitted
only if Helm has no connection, as in `helm template`, or has yet to create the namespace.
*/}}
{{- $v := include "tombolo.values" . | fromYaml }}
{{- if lookup "v1" "ConfigMap" $v.namespace "kube-root-ca.crt" }}

{{- if and $v.created (ne $v.created $v.identity) }}
  {{- fail (printf "the namespace %s has the %s, but the values describe the %s; check --kube-context, --set region and the values" $v.namespace $v.created $v.identity) }}
{{- end }}

{{- $files := dig "data" dict (lookup "v1" "Secret" $v.namespace $v.secret) }}
{{- $needed := list "ca.crt" "cluster.key" }}
{{- if not $v.certManager.issuerRef }}
  {{- range $v.nodes }}
    {{- $needed = concat $needed (list (printf "node-%d.%s.crt" (int .) $v.region) (printf "node-%d.%s.key" (int .) $v.region)) }}
  {{- end }}
{{- end }}
{{- range $needed }}
  {{- if not (hasKey $files .) }}
    {{- fail (printf "the Secret %s in the namespace %s lacks %s; see docs/operate/kubernetes.md#3-install" $v.secret $v.namespace .) }}
  {{- end }}
{{- end }}
{{- range $file, $_ := $files }}
  {{- if and (regexMatch `\.(key|pem)$` $file) (not (regexMatch (printf `^(cluster|node-\d+\.%s)\.key$` $v.region) $file)) }}
    {{- fail (printf "the Secret %s has %s, which the nodes of %s must not get; create the Secret without that file" $v.secret $file $v.region) }}
  {{- end }}
{{- end }}

{{- /* Volumes of the former manifests for zones have the zone in their names. */}}
{{- $hasVolumes := false }}
{{- range (lookup "v1" "PersistentVolumeClaim" $v.namespace "").items }}
  {{- if regexMatch (printf `^data-%s-([a-z]-)?\d+$` $v.name) .metadata.name }}{{ $hasVolumes = true }}{{ end }}
{{- end }}
{{- if and (not $hasVolumes) $v.created }}
  {{- fail (printf "the %s was created here, but its volumes are gone; to start it empty, see docs/operate/kubernetes-nodes.md#replace-all-volumes" $v.created) }}
{{- else if and (not $hasVolumes) (not $v.create) }}
  {{- fail (printf "the namespace %s has no volumes of a region; if the region %s is new, add --set create=true" $v.namespace $v.region) }}
{{- end }}

{{- /* The pods may run without a StatefulSet, as while they move to the chart. */}}
{{- $running := lookup "apps/v1" "StatefulSet" $v.namespace $v.name }}
{{- $present := dig "metadata" "annotations" "tombolo/volumes" "{}" $running | fromJson }}
{{- $wanted := include "tombolo.volumes" $v | fromJson }}
{{- $ready := list }}
{{- $down := list }}
{{- range $index := until (max (dig "spec" "replicas" 0 $running) (len $v.pods) | int) }}
  {{- $pod := printf "%s-%d" $v.name $index }}
  {{- $found := lookup "v1" "Pod" $v.namespace $pod }}
  {{- range dig "status" "conditions" list $found }}
    {{- if and (eq .type "Ready") (eq .status "True") (not $found.metadata.deletionTimestamp) }}{{ $ready = append $ready $pod }}{{ end }}
  {{- end }}
  {{- if not (has $pod $ready) }}
    {{- if has $pod $v.pods }}{{ $down = append $down $pod }}{{ end }}
  {{- else if not (has $pod $v.pods) }}
    {{- fail (printf "nodes: the node in %s still serves; remove it first with `tombolo ctl node remove NUMBER --wait`, and wait until the pod is no longer ready" $pod) }}
  {{- else if and (hasKey $present $pod) (ne (get $present $pod) (get $wanted $pod)) }}
    {{- fail (printf "%s runs %s, but the values describe %s; check nodes and encryption.exceptNodes, or replace its volume first" $pod (get $present $pod) (get $wanted $pod)) }}
  {{- end }}
{{- end }}
{{- /* Kubernetes restarts the last pod first, even if another pod is down. */}}
{{- $restarts := ne (dig "metadata" "annotations" "tombolo/template" "" $running) (include "tombolo.server" $v | fromYaml | toJson | sha256sum) }}
{{- if and $restarts $down (has (last $v.pods) $ready) (not $v.restartWhileDegraded) }}
  {{- fail (printf "this change restarts the pods, but %s is not ready, so shards could lose their majority; repair that first, or add --set restartWhileDegraded=true" (join " and " $down)) }}
{{- end }}

{{- end }}
