{{- /* SPDX-License-Identifier: GPL-2.0-or-later */ -}}

{{- /* The values for the nodes, as JSON. Helm drops a key whose value is null, but the image needs all of them. */ -}}
{{- define "mount-enforcer.values" -}}
{{- $settings := dict }}
{{- range $section, $keys := .settings }}
{{- if kindIs "map" $keys }}{{ $_ := set $settings $section $keys }}{{ end }}
{{- end }}
{{- $values := dict "settings" $settings "policy" (.policy | default "") "kubeconfig" (.kubeconfig | default "") }}
{{- if .audit }}{{ $_ := set $values "audit" true }}{{ end }}
{{- $_ := set $values "remove" (.remove | default false) }}
{{- set $values "removeFrom" (.removeFrom | default list) | toJson }}
{{- end }}

{{- /* Joins a list of maps into one map of strings, as JSON. The later map wins, and null is left out. */ -}}
{{- define "mount-enforcer.strings" -}}
{{- $joined := dict }}
{{- range . }}
{{- range $key, $value := . | default dict }}
{{- if not (kindIs "invalid" $value) }}
{{- $_ := set $joined $key (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $joined }}
{{- end }}
