{{- /*
Generates the Secrets of a new cluster, and repeats those of an existing one. They survive `helm uninstall`, as the
claims do, because the data is useless without them.
*/ -}}
{{- define "regent.keptSecret" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .name }}
  namespace: {{ quote .root.Release.Namespace }}
  labels:
    app.kubernetes.io/name: {{ include "regent.name" .root }}
  annotations:
    helm.sh/resource-policy: keep
    {{- with .revision }}
    regent.dev/revision: {{ quote . }}
    {{- end }}
type: {{ if hasKey .data "tls.key" }}kubernetes.io/tls{{ else }}Opaque{{ end }}
data: {{- toYaml .data | nindent 2 }}
{{- end }}

{{- if not .Values.existingSecrets.cluster }}
{{- $name := include "regent.name" . }}
{{- $namespace := .Release.Namespace }}

{{- /* With access to a cluster, even an empty list has a kind. */}}
{{- $claims := lookup "v1" "PersistentVolumeClaim" $namespace "" }}
{{- if not $claims }}
  {{- fail "without access to the cluster, every rendering would replace the CA and all secrets: set existingSecrets.cluster and existingSecrets.nodes, or preview with --dry-run=server" }}
{{- end }}

{{- $cluster := (lookup "v1" "Secret" $namespace (printf "%s-cluster" $name)).data }}
{{- $ca := (lookup "v1" "Secret" $namespace (printf "%s-ca" $name)).data }}
{{- $isNew := not $cluster }}
{{- if $isNew }}
  {{- range $claims.items }}
    {{- if eq (dig "metadata" "labels" "app.kubernetes.io/name" "" .) $name }}
      {{- fail (printf "the claim %s has data of a cluster, but its Secret %s-cluster is missing: restore the Secret, set existingSecrets, or delete the claims to start a new cluster" .metadata.name $name) }}
    {{- end }}
  {{- end }}
  {{- $new := genCA (printf "%s CA" $name) 3650 }}
  {{- $ca = dict "ca.pem" (b64enc $new.Cert) "ca.key" (b64enc $new.Key) }}
  {{- $cluster = dict "ca.pem" (b64enc $new.Cert) "cluster.secret" (randAlphaNum 43 | b64enc) "admin.token" (randAlphaNum 43 | b64enc) }}
{{- end }}
{{- include "regent.keptSecret" (dict "root" . "name" (printf "%s-cluster" $name) "data" $cluster) }}
{{- /* Only new certificates need the key of the CA. No pod mounts it. */}}
{{- if $ca }}
  {{- include "regent.keptSecret" (dict "root" . "name" (printf "%s-ca" $name) "data" $ca) }}
{{- end }}

{{- $settings := .Values.certificates }}
{{- range include "regent.nodes" . | fromJsonArray }}
  {{- $old := lookup "v1" "Secret" $namespace .secret }}
  {{- $data := $old.data }}
  {{- $revision := dig "metadata" "annotations" "regent.dev/revision" 0 $old | int }}
  {{- if or $isNew (gt (int $settings.revision) $revision) }}
    {{- $revision = int $settings.revision }}
    {{- if not $ca }}
      {{- fail (printf "node %s needs a new certificate, but the Secret %s-ca is missing: restore it" .id $name) }}
    {{- end }}
    {{- $names := list "peer.regent.internal" (printf "node-%s.regent.internal" .id) "localhost" }}
    {{- range list (printf "%s.%s" .pod $name) (printf "%s-api" $name) }}
      {{- $service := printf "%s.%s.svc" . $namespace }}
      {{- $names = concat $names (list . (printf "%s.%s" . $namespace) $service (printf "%s.cluster.local" $service)) }}
    {{- end }}
    {{- $addresses := concat (list "127.0.0.1" "::1") $settings.extraAddresses }}
    {{- $issuer := buildCustomCert (get $ca "ca.pem") (get $ca "ca.key") }}
    {{- $new := genSignedCert (printf "regent node %s" .id) $addresses (concat $names $settings.extraNames) (int $settings.days) $issuer }}
    {{- $data = dict "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) }}
  {{- end }}
  {{- include "regent.keptSecret" (dict "root" $ "name" .secret "data" $data "revision" $revision) }}
{{- end }}

{{- if and .Values.ingress.enabled (not .Values.ingress.caSecret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-ingress-ca
  namespace: {{ quote $namespace }}
data:
  ca.crt: {{ get $cluster "ca.pem" }}
{{- end }}
{{- end }}
