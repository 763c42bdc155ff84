#!/bin/bash
# Prints what S3 clients see of the bucket `bucket`: its objects, and the metadata of the object `small`. Fails if the
# contents of an object do not have the digest in its ETag.
# usage: objects.sh GATEWAY_ENV_FILE > FILE
set -euo pipefail
# shellcheck source=/dev/null
. "$1"
s3() {
    curl --silent --show-error --fail --noproxy '*' --aws-sigv4 "aws:amz:$AWS_REGION:s3" \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
        "${@:2}" "$AWS_ENDPOINT_URL/bucket$1"
}
md5() { md5sum | cut -c1-32; }
# The digest of an object in parts is that of the digests of its parts. The aws command makes parts of 8 MiB.
digest_of_parts() { split --bytes 8M --filter 'openssl md5 -binary' | md5; }
field() { sed -e "s|.*<$1>\([^<]*\)<.*|\1|" -e 's/&quot;/"/g' <<< "$object"; }

s3 '?list-type=2' | sed 's/<Contents>/\n&/g' | grep '^<Contents>' | while read -r object; do
    key=$(field Key) etag=$(field ETag)
    printf '%s\t%s\t%s\t%s\n' "$key" "$(field Size)" "$etag" "$(field LastModified)"
    if [[ $etag = *-* ]]; then digest=$(s3 "/$key" | digest_of_parts); else digest=$(s3 "/$key" | md5); fi
    [[ $etag = \""$digest"* ]] || { echo "$key has the digest $digest" >&2; exit 1; }
done
headers=$(s3 /small --head | tr -d '\r')
header() { sed -n "s/^$1: //Ip" <<< "$headers"; }
printf '%s\t%s\n' "$(header content-type)" "$(header x-amz-meta-colour)"
