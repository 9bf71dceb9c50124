{{- /* The settings of deploy/proxy/nginx.conf. */ -}}
{{- define "regent.nginxAnnotations" -}}
{{- $ca := .Values.ingress.caSecret -}}
{{- if not .Values.existingSecrets.cluster -}}
  {{- $ca = $ca | default (printf "%s-ingress-ca" (include "regent.name" .)) -}}
{{- end -}}
nginx.ingress.kubernetes.io/backend-protocol: HTTPS
nginx.ingress.kubernetes.io/proxy-ssl-secret: {{ .Release.Namespace }}/{{ required "ingress.caSecret is missing: name a Secret with the cluster's CA as ca.crt" $ca }}
nginx.ingress.kubernetes.io/proxy-ssl-verify: "on"
nginx.ingress.kubernetes.io/proxy-ssl-name: peer.regent.internal
nginx.ingress.kubernetes.io/proxy-ssl-protocols: TLSv1.2 TLSv1.3
nginx.ingress.kubernetes.io/proxy-next-upstream: "off"
nginx.ingress.kubernetes.io/proxy-body-size: "0"
nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
nginx.ingress.kubernetes.io/proxy-buffering: "off"
nginx.ingress.kubernetes.io/proxy-read-timeout: "86400"
nginx.ingress.kubernetes.io/proxy-send-timeout: "86400"
{{- end -}}

{{- if .Values.ingress.enabled -}}
{{- $name := include "regent.name" . -}}
{{- $hosts := list (required "ingress.host is missing: set the host name of the API, such as regent.example.org" .Values.ingress.host) -}}
{{- with .Values.sessions.domain }}{{ $hosts = append $hosts (printf "*.%s" .) }}{{ end -}}
{{- $annotations := mergeOverwrite (include "regent.nginxAnnotations" . | fromYaml) .Values.ingress.annotations -}}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  annotations: {{- toYaml $annotations | nindent 4 }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: {{ toJson $hosts }}
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    {{- range $hosts }}
    - host: {{ quote . }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: {{ $name }}-api, port: {name: http}}
    {{- end }}
{{- end }}
