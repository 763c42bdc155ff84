#!/bin/bash
# Prints the settings that no mount shows: a schedule, a hold, a lifecycle rule, a quota, an event, and the copy of a mirror.
# usage: settings.sh CAIRN CLUSTER_DIRECTORY > FILE
set -euo pipefail
cairn=("$1" --cluster "$2")
# shellcheck source=/dev/null
. "$2/gateway/env"
field() { sed -n "s|.*<$1>\([^<]*\)<.*|\1|p" <<< "$rules"; }

"${cairn[@]}" --json snapshot schedule /private | grep -o '"weekly":[0-9]*'

refusal=$(! "${cairn[@]}" snapshot delete /a monday 2>&1)
if [[ $refusal =~ held|hold ]]; then echo "monday is held"; else echo "$refusal"; fi

rules=$(curl --silent --show-error --fail --noproxy '*' --aws-sigv4 "aws:amz:$AWS_REGION:s3" \
    --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
    "$AWS_ENDPOINT_URL/bucket?lifecycle=")
printf '%s\t%s\t%s\n' "$(field ID)" "$(field Prefix)" "$(field Days)"

"${cairn[@]}" admin quota /box | grep -o 'of 5000'
"${cairn[@]}" admin events | grep -c 'quota of /box'

if "${cairn[@]}" stat /copy > /dev/null 2>&1; then
    refusal=$(! "${cairn[@]}" mkdir /copy/new 2>&1)
    if [[ $refusal =~ read-only ]]; then echo "the copy is read-only"; else echo "$refusal"; fi
fi
