{{/* Pod template and claim of the nodes. */}}
{{- define "regent.node" -}}
{{- $name := include "regent.name" $ -}}
{{- $values := $.Values.nodes -}}
selector:
  matchLabels:
    app.kubernetes.io/name: {{ $name }}
template:
  metadata:
    labels: {{- include "regent.labels" (list $name $values.podLabels) | nindent 6 }}
    {{- with $values.podAnnotations }}
    annotations: {{- toYaml . | nindent 6 }}
    {{- end }}
  spec:
    # Nodes do not use the Kubernetes API.
    automountServiceAccountToken: false
    {{- include "regent.podSettings" (list $ $values) | nindent 4 }}
    # Longer than the graceful shutdown of a node.
    terminationGracePeriodSeconds: 20
    affinity: {{- include "regent.affinity" $ | nindent 6 }}
    {{- with $values.topologySpreadConstraints }}
    {{- include "regent.spread" (list $name .) | nindent 4 }}
    {{- end }}
    securityContext:
      {{- include "regent.podSecurity" $ | nindent 6 }}
      # Change permissions of new volumes only. A later change would open the data folder to the group, and then the
      # node refuses to start.
      fsGroupChangePolicy: OnRootMismatch
    containers:
      - name: node
        {{- include "regent.image" $ | nindent 8 }}
        args:
          - server
          - --config=/etc/regent/$(POD_NAME).toml
          - --data=/data/node
          - --http=0.0.0.0:8000
          - --peer=0.0.0.0:7000
          - --advertise-peer=$(POD_NAME).{{ $name }}:7000
          - --advertise-http=https://$(POD_NAME).{{ $name }}:8000
          {{- with $.Values.sessions.domain }}
          - --session-domain={{ if $.Values.ingress.enabled }}https://{{ end }}{{ . }}
          {{- else }}
          # Opens sessions in browsers under NAME.apps.example.org.
          #- --session-domain=apps.example.org
          {{- end }}
          {{- if $.Values.ingress.enabled }}
          - --console-url=https://{{ $.Values.ingress.host }}
          {{- with $.Values.ingress.trustedProxies }}
          - {{ join "," . | print "--trusted-proxies=" | quote }}
          {{- end }}
          {{- end }}
          {{- if $.Values.existingSecrets.nodes }}
          # The node reloads these files when they change.
          - --tls-cert=/etc/regent/$(POD_NAME)/node.pem
          - --tls-key=/etc/regent/$(POD_NAME)/node.key
          {{- else }}
          - {{ include "regent.hosts" (list $ "$(POD_NAME)") | print "--tls-hosts=" | quote }}
          {{- end }}
          - --tls-ca=/etc/regent/ca.pem
          {{- with $values.homeStore }}
          - {{ print "--home-store=" . | quote }}
          {{- end }}
          {{- range $values.extraArgs }}
          - {{ quote . }}
          {{- end }}
        {{- with $values.envSecret }}
        envFrom: [{secretRef: {name: {{ quote . }}}}]
        {{- end }}
        env:
          - name: POD_NAME
            valueFrom:
              fieldRef:
                fieldPath: metadata.name
          {{- with $values.env }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
        ports:
          - {name: http, containerPort: 8000}
          - {name: peer, containerPort: 7000}
        # Restarts a node only if it does not respond at all. A node without a quorum passes this probe.
        livenessProbe:
          httpGet: {path: /livez, port: http, scheme: HTTPS}
          initialDelaySeconds: 5
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
        readinessProbe:
          httpGet: {path: /readyz, port: http, scheme: HTTPS}
          periodSeconds: 2
          timeoutSeconds: 2
          failureThreshold: 2
        resources: {{- toYaml $values.resources | nindent 10 }}
        securityContext: {{- include "regent.containerSecurity" $ | nindent 10 }}
        volumeMounts:
          - {name: data, mountPath: /data}
          - {name: cluster, mountPath: /etc/regent, readOnly: true}
          {{- with $values.volumeMounts }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
    volumes:
      # Owned by root and readable for the group in `fsGroup`.
      - name: cluster
        projected:
          {{- include "regent.secretMode" $ | nindent 10 }}
          sources:
            - configMap: {name: {{ $name }}-nodes}
            - secret: {name: {{ $name }}-join, optional: true}
            - secret: {name: {{ include "regent.clusterSecret" $ | quote }}}
            {{- if $.Values.existingSecrets.nodes }}
            # All pods of a StatefulSet have the same volumes. Each node reads the folder with its pod's name.
            {{- range include "regent.nodes" $ | fromJsonArray }}
            - secret:
                name: {{ quote .secret }}
                items: [{key: tls.crt, path: {{ .pod }}/node.pem}, {key: tls.key, path: {{ .pod }}/node.key}]
            {{- end }}
            {{- end }}
      {{- with $values.volumes }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      {{- with $values.storage.className }}
      storageClassName: {{ quote . }}
      {{- end }}
      resources:
        requests:
          storage: {{ quote $values.storage.size }}
{{- end }}

{{/* Adds a rule to `nodes.affinity` that separates the nodes. The loss of a machine with two nodes would end the quorum. */}}
{{- define "regent.affinity" -}}
{{- $selector := dict "matchLabels" (dict "app.kubernetes.io/name" (include "regent.name" .)) -}}
{{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector -}}
{{- if eq .Values.nodes.antiAffinity "preferred" }}{{ $rule = dict "weight" 100 "podAffinityTerm" $rule }}{{ end -}}
{{- $key := print .Values.nodes.antiAffinity "DuringSchedulingIgnoredDuringExecution" -}}
{{- $affinity := .Values.nodes.affinity | default dict | deepCopy -}}
{{- $rules := append (dig "podAntiAffinity" $key list $affinity) $rule -}}
{{ mergeOverwrite $affinity (dict "podAntiAffinity" (dict $key $rules)) | toYaml }}
{{- end }}
