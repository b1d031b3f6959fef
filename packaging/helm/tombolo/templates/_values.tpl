{{/*
The values of this release's region, and what follows from them. The other templates call them $v.
*/}}
{{- define "tombolo.values" -}}
{{- if not .Values.cluster }}{{ fail "cluster: is missing; set the name that you gave to `tombolo cert create --cluster`" }}{{ end }}
{{- if not (hasKey .Values.regions .Values.region) }}
  {{- fail (printf "region: %q is not in `regions`; add --set region=NAME with one of %v" .Values.region (keys .Values.regions | sortAlpha)) }}
{{- end }}
{{- $regions := dict }}
{{- range $name, $entry := .Values.regions }}
  {{- $region := mergeOverwrite (omit $.Values "regions" | deepCopy) (deepCopy $entry) }}
  {{- $pods := list }}
  {{- $addresses := list }}
  {{- range $index, $_ := $region.nodes }}
    {{- $pod := printf "%s-%d" $region.name $index }}
    {{- $pods = append $pods $pod }}
    {{- $domain := $region.linkDomain | default (printf "%s-nodes.%s.svc" $region.name $.Release.Namespace) }}
    {{- $addresses = append $addresses (printf "%s.%s:7103" $pod $domain) }}
  {{- end }}
  {{- $_ := set $region "pods" $pods }}
  {{- $_ := set $region "hasLinks" (or $entry.linkDomain $entry.linkAddresses | empty | not) }}
  {{- $_ := set $region "linkAddresses" ($entry.linkAddresses | default $addresses) }}
  {{- $_ := set $regions $name $region }}
{{- end }}
{{- $v := get $regions .Values.region | deepCopy }}
{{- $_ := set $v "regions" $regions }}
{{- $_ := set $v "namespace" .Release.Namespace }}
{{- $_ := set $v "version" ($v.image.tag | default .Chart.AppVersion) }}

{{- /* Settings can be nested, or have dots in their keys. The region's own settings win in either form. */}}
{{- $settings := dict }}
{{- range list .Values (get .Values.regions .Values.region) }}
  {{- range $key, $value := .settings }}
    {{- if kindIs "map" $value }}
      {{- range $inner, $value := $value }}{{ $_ := set $settings (printf "%s.%s" $key $inner) $value }}{{ end }}
    {{- else }}
      {{- $_ := set $settings $key $value }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $_ := set $v "settings" $settings }}
{{- $_ := set $v "domain" (get $settings "tls.domain" | default (printf "%s.tombolo.internal" $v.cluster)) }}
{{- $_ := set $v "serverName" (printf "%s.%s" $v.region $v.domain) }}

{{- /* See first-start.yaml. */}}
{{- $_ := set $v "identity" (printf "region %s (number %d) of cluster %s with %d shards" $v.region (int $v.number) $v.cluster (int $v.shards)) }}
{{- $marker := lookup "v1" "ConfigMap" $v.namespace (printf "%s-created" $v.name) }}
{{- $_ := set $v "created" (dig "metadata" "annotations" "tombolo/identity" "" $marker) }}
{{- $_ := set $v "mayCreate" (and $v.create (not $marker)) }}
{{- toYaml $v }}
{{- end }}
