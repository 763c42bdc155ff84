{{- /*
Refuses an upgrade that would fail halfway or stop the cluster, before anything has changed. Only `helm upgrade` sees the
cluster: `helm template` and `helm rollback` refuse nothing. All reasons come in one error, since some remedies
delete the objects by which the others are found.
*/}}
{{- $page := "docs/kubernetes-operate.md" }}
{{- $servers := .Values.servers }}
{{- $refusals := list }}
{{- range $kind := list "master" "chunkserver" }}
{{- with $set := lookup "apps/v1" "StatefulSet" $.Release.Namespace (printf "%s-%s" $.Release.Name $kind) }}
  {{- $own := get $servers $kind }}
  {{- $disk := (first $set.spec.volumeClaimTemplates).spec }}
  {{- $pod := $set.spec.template.spec }}
  {{- if $.Values.existingSecret }}
    {{- $refusals = append $refusals "existingSecret: this would remove the servers of this release, and with them all its volumes. Install another release, with its own driverName and storageClass.name" }}
  {{- end }}
  {{- $growth := sub (include "cairn.bytes" $own.size) (include "cairn.bytes" $disk.resources.requests.storage) }}
  {{- if lt $growth 0 }}
    {{- $refusals = append $refusals (printf "servers.%s.size: a disk cannot shrink, so keep at least %s" $kind $disk.resources.requests.storage) }}
  {{- else if gt $growth 0 }}
    {{- $refusals = append $refusals (printf "servers.%s.size: Kubernetes cannot change it from %s to %s by itself. Follow \"Grow the disks\" in %s" $kind $disk.resources.requests.storage $own.size $page) }}
  {{- end }}
  {{- if ne ($disk.storageClassName | default "") $servers.storageClass }}
    {{- $refusals = append $refusals (printf "servers.storageClass: Kubernetes cannot change it by itself. Delete both StatefulSets with `--cascade=orphan`, and repeat the upgrade without another change. New disks then get the new class; see \"Replace a disk\" in %s" $page) }}
  {{- end }}
  {{- if not (contains (printf ".svc.%s:7000" $servers.clusterDomain) (join " " (first $pod.initContainers).command)) }}
    {{- $refusals = append $refusals "servers.clusterDomain: the masters know each other by names in the present domain, so keep it" }}
  {{- end }}
  {{- if eq $kind "master" }}
    {{- if lt (int $own.count) (int $set.spec.replicas) }}
      {{- $refusals = append $refusals (printf "servers.master.count: the cluster would still count on %d masters, and could stop. Follow \"Remove masters\" in %s" (int $set.spec.replicas) $page) }}
    {{- end }}
    {{- if and (not (first $pod.containers).lifecycle) (lt (int ($set.status.readyReplicas | default 0)) (int $set.spec.replicas)) }}
      {{- $refusals = append $refusals "not all masters are ready, and those of the installed chart do not wait for each other when they stop. Upgrade when all are ready" }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- with lookup "apps/v1" "Deployment" .Release.Namespace (printf "%s-controller" .Release.Name) }}
  {{- if not (has (printf "--driver=%s" $.Values.driverName) (first .spec.template.spec.containers).command) }}
    {{- $refusals = append $refusals "driverName: existing volumes name their driver, and would have none. Install another release for another name" }}
  {{- end }}
{{- end }}

{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace (printf "%s-node" .Release.Name) }}
  {{- $before := .spec.template.spec.nodeSelector }}
  {{- $after := ($.Values.node).nodeSelector | default dict }}
  {{- /* Only this case needs the right to list nodes. */}}
  {{- if not (deepEqual $before (merge (deepCopy $after) $before)) }}
    {{- $dropped := list }}
    {{- range $node := (lookup "v1" "Node" "" "").items }}
      {{- $labels := $node.metadata.labels }}
      {{- $had := deepEqual $labels (merge (deepCopy $before) $labels) }}
      {{- if and $had (not $node.spec.unschedulable) (not (deepEqual $labels (merge (deepCopy $after) $labels))) }}
        {{- $dropped = append $dropped $node.metadata.name }}
      {{- end }}
    {{- end }}
    {{- if $dropped }}
      {{- $refusals = append $refusals (printf "node.nodeSelector: this would end the mounts on %d nodes, such as %s. Drain them first" (len $dropped) (first $dropped)) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- with $wanted := .Values.storageClass }}
{{- with $class := and $wanted.name (lookup "storage.k8s.io/v1" "StorageClass" "" $wanted.name) }}
  {{- $parameters := include "cairn.parameters" $wanted.parameters | fromYaml }}
  {{- if or (ne $class.reclaimPolicy $wanted.reclaimPolicy) (ne (toJson ($class.parameters | default dict)) (toJson $parameters)) }}
    {{- $refusals = append $refusals (printf "storageClass: Kubernetes cannot change the reclaimPolicy or the parameters of a class. Run `kubectl delete storageclass %s`, and repeat the upgrade. Existing volumes stay as they are" $wanted.name) }}
  {{- end }}
{{- end }}
{{- end }}

{{- if $refusals }}
{{- fail (join "\n" $refusals) }}
{{- end }}
