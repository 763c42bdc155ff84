#!/bin/bash
# Installs the chart on a real Kubernetes node, and checks the driver there. Needs root, Debian 12 and micromamba.
#
# usage: test.sh [short | CHECK...]     runs the checks in acceptance/: all, the short selection, or these
#        test.sh install                only installs the tools
#        test.sh start DIR              only starts the node; `one-node.sh run DIR COMMAND` uses it, and `stop` ends it
#
# CAIRN and CAIRN_CSI name programs that are built already.
set -euo pipefail
umask 022
cd "$(dirname "$0")/../.."
here=ops/kubernetes tools=${TOOLS:-$PWD/target/tools/kubernetes}

install_tools() {
    local pair missing=()
    for pair in containerd:containerd runc:runc /usr/lib/cni/bridge:containernetworking-plugins iptables:iptables ip:iproute2 \
        busybox:busybox-static openssl:openssl curl:curl sqlite3:sqlite3 getfattr:attr python3:python3; do
        command -v "${pair%:*}" > /dev/null || missing+=("${pair#*:}")
    done
    if ((${#missing[@]})); then
        apt-get update -q
        apt-get install -q -y --no-install-recommends "${missing[@]}"
    fi
    [ -x "$tools/bin/kubelet" ] || micromamba create --quiet --yes --prefix "$tools" --channel conda-forge \
        kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm etcd coredns
}

# A node with the images, and with a default StorageClass of local volumes for the servers.
start() {
    local number name
    if [ -z "${CAIRN:-}" ] || [ -z "${CAIRN_CSI:-}" ]; then
        cargo build -p cairn -p cairn-csi
        CAIRN=target/debug/cairn CAIRN_CSI=target/debug/cairn-csi
    fi
    $here/one-node.sh start "$dir"
    $here/one-node.sh image "$dir" localhost/cairn-csi:test "$CAIRN" "$CAIRN_CSI" > /dev/null
    local programs=()
    for name in sqlite3 flock getfattr setfattr; do programs+=("$(command -v $name)"); done
    $here/one-node.sh image "$dir" busybox:stable "${programs[@]}" > /dev/null
    {
        echo 'apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner'
        for number in 1 2 3 4 5 6; do
            mkdir "$dir/disk$number"
            echo "---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk$number}
spec:
  storageClassName: local
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $dir/disk$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}"
        done
    } | $here/one-node.sh run "$dir" kubectl create --filename - > /dev/null
}

install_tools
export PATH=$PATH:$tools/bin
case ${1:-} in
    install) ;;
    start) dir=$(realpath -m "${2:?name a directory}") && start ;;
    *)
        helm lint --strict --quiet $here/chart
        dir=$(mktemp -d)
        trap '$here/one-node.sh stop "$dir" && rm -rf --one-file-system "$dir"' EXIT
        start
        $here/one-node.sh run "$dir" python3 -B $here/acceptance/run.py "$@"
        ;;
esac
