# A job that release $2 has saved is resumed. $1 is the directory of the fixture.
tar --no-same-owner -xzf "$1"/$2.tar.gz
echo 'int main(void) { unsigned a, b, c, d; __cpuid_count(13, 0, a, b, c, d); printf("%u", b); }' |
    cc -include cpuid.h -include stdio.h -x c -o xsave-bytes -
/usr/bin/python3 "$1"/adapt.py saved/ssi-image-* $(./xsave-bytes) || fail "cannot adapt the image"
start --resume-copy --wdir / rank
ends_with 7
[ "$(cat out)" = "tcp pipe file shared" ] || fail "wrong output"
[ ! -e saved/ssi-unfinished ] || fail "release 0.4 would keep the logs for good"
