#!/bin/bash
# Installs the chart on real Kubernetes nodes, and checks the driver there. Needs root, Debian 12 and micromamba.
#
# usage: test.sh [short | CHECK...]     runs the checks for one node in acceptance/: all, the short selection, or these
#        test.sh three [short]          runs those for three nodes: upgrades, drains, and the procedures of the manual
#        test.sh install                only installs the tools
#        test.sh start DIR              only starts the node; `one-node.sh run DIR COMMAND` uses it, and `stop` ends it
#        test.sh start-three DIR        the same with three nodes
#
# CAIRN and CAIRN_CSI name programs that are built already. RELEASED names a directory with both programs of build
# 17fd450, from which three nodes then upgrade. Without it, the chart of that build gets the present programs.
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

# A node with the images.
start() {
    local name
    if [ -z "${CAIRN:-}" ] || [ -z "${CAIRN_CSI:-}" ]; then
        cargo build -p cairn -p cairn-csi
        CAIRN=target/debug/cairn CAIRN_CSI=target/debug/cairn-csi
    fi
    $here/one-node.sh start "$dir"
    $here/one-node.sh image "$dir" localhost/cairn-csi:test "$CAIRN" "$CAIRN_CSI" > /dev/null
    local programs=()
    for name in sqlite3 flock getfattr setfattr; do programs+=("$(command -v $name)"); done
    $here/one-node.sh image "$dir" busybox:stable "${programs[@]}" > /dev/null
}

# A default StorageClass for the servers. The arguments are the nodes, each of which gets six local volumes.
add_disks() {
    local name number
    {
        echo "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: 'true'}}
provisioner: kubernetes.io/no-provisioner
allowVolumeExpansion: true
volumeBindingMode: WaitForFirstConsumer"
        for name; do
            for number in 1 2 3 4 5 6; do
                mkdir "$dir/disk-$name-$number"
                echo "---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk-$name-$number}
spec:
  storageClassName: local
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $dir/disk-$name-$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$name]}]}]}}"
            done
        done
    } | $here/one-node.sh run "$dir" kubectl create --filename - > /dev/null
}

add_nodes() {
    local released=("$CAIRN" "$CAIRN_CSI")
    [ -z "${RELEASED:-}" ] || released=("$RELEASED/cairn" "$RELEASED/cairn-csi")
    $here/one-node.sh image "$dir" localhost/cairn-csi:0.1.0 "${released[@]}" > /dev/null
    $here/one-node.sh add "$dir" two three
    add_disks one two three
}

install_tools
export PATH=$PATH:$tools/bin
case ${1:-} in
    install) ;;
    start) dir=$(realpath -m "${2:?name a directory}") && start && add_disks one ;;
    start-three) dir=$(realpath -m "${2:?name a directory}") && start && add_nodes ;;
    *)
        helm lint --strict --quiet $here/chart
        dir=$(mktemp -d)
        trap '$here/one-node.sh stop "$dir" && rm -rf --one-file-system "$dir"' EXIT
        start
        if [ "${1:-}" = three ]; then add_nodes; else add_disks one; fi
        $here/one-node.sh run "$dir" python3 -B $here/acceptance/run.py "$@"
        ;;
esac
