{{/* Takes $v, the name of the owner's objects, the issuer, the DNS names, and the usages. */}}
{{- define "tombolo.certificate" -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "tombolo.metadata" (slice . 0 2) | nindent 2 }}
spec:
  secretName: {{ index . 1 }}-tls
  issuerRef: {{ index . 2 | toJson }}
  dnsNames: {{ index . 3 | toJson }}
  usages: {{ prepend (index . 4) "digital signature" | toJson }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  # `tombolo ctl status` warns 30 days before a certificate expires, which is when cert-manager would renew it.
  duration: 2160h0m0s
  renewBefore: 1080h0m0s
{{- end }}

{{- $v := include "tombolo.values" . | fromYaml }}
{{- if $v.certManager.issuerRef }}
{{- range $index, $pod := $v.pods }}
{{- $names := concat (list (printf "node-%d.%s" (index $v.nodes $index | int) $v.serverName) $v.serverName) $v.certManager.dnsNames }}
---
{{ include "tombolo.certificate" (list $v $pod $v.certManager.issuerRef $names (list "server auth" "client auth")) }}
{{- end }}
{{- end }}
{{- if and $v.backup.destination $v.certManager.backupIssuerRef }}
{{- $names := list (printf "backup.user.%s" $v.domain) }}
---
{{ include "tombolo.certificate" (list $v (printf "%s-backup" $v.name) $v.certManager.backupIssuerRef $names (list "client auth")) }}
{{- end }}
