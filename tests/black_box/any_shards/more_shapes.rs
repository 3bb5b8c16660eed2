//! Templates of random commands for the data types and features in which Redis 7.0 differs from
//! Corelane.
//!
//! `support::scripts::Writer::words` fills them in.

/// Command templates for streams, bitmaps, HyperLogLog, geo, SORT, ACL, tracking and functions.
#[rustfmt::skip]
pub(super) const SHAPES: &[&str] = &[
    "DEL k", "DEL k k k", "TYPE k", "RENAME k k", "COPY k k", "RPUSH k c c i", "SADD k c c",
    "XADD k c m v", "XADD k 5-* m v", "XADD k MAXLEN c 200-* m v m v", "XLEN k", "XRANGE k - +",
    "XREVRANGE k + c COUNT c", "XDEL k c c", "XTRIM k MINID c", "XREAD COUNT c STREAMS k k c 0",
    "XGROUP CREATE k g c MKSTREAM", "XGROUP SETID k g c", "XGROUP DELCONSUMER k g m",
    "XREADGROUP GROUP g m COUNT c STREAMS k >", "XACK k g c c", "XPENDING k g", "XINFO GROUPS k",
    "XCLAIM k g m 0 c c JUSTID", "XAUTOCLAIM k g m 0 0 COUNT c",
    "SETBIT k c c", "GETBIT k i", "BITCOUNT k", "BITCOUNT k c c BIT", "BITPOS k c c", "BITOP XOR k k k",
    "BITOP NOT k k", "BITFIELD k INCRBY u4 c i GET i8 c", "BITFIELD k OVERFLOW SAT INCRBY i8 c i",
    "PFADD {t}h1 m m v", "PFADD {t}h2 m i", "PFCOUNT {t}h1", "PFCOUNT {t}h1 h3", "PFMERGE h3 {t}h1 {t}h2",
    "GEOADD k c c m", "GEOADD k NX CH c c m", "GEODIST k m m km", "GEOHASH k m m",
    "GEOSEARCH k FROMLONLAT 0.3 0.1 BYRADIUS c km ASC WITHDIST",
    "SORT k", "SORT k DESC ALPHA LIMIT c c", "SORT k ALPHA STORE k", "RESTORE k i v",
    "ACL SETUSER u on +@read -get ~a", "ACL SETUSER u %R~b %W~c +set +mget", "ACL SETUSER u reset",
    "ACL SETUSER u (+@write ~{t}*) &m db=0,1", "ACL SETUSER u +@all -@hash v", "ACL SETUSER u +@all",
    "ACL GETUSER u", "ACL DELUSER u", "ACL DRYRUN u SET k v", "ACL DRYRUN u MGET k k",
    "ACL DRYRUN u RENAME k k", "ACL DRYRUN u PUBLISH m v", "ACL DRYRUN u ZUNIONSTORE k 2 k k",
    "ACL DRYRUN u SELECT db", "ACL DRYRUN u BITOP AND k k",
    "CLIENT TRACKING ON OPTIN", "CLIENT TRACKING ON BCAST PREFIX zz", "CLIENT TRACKING OFF",
    "CLIENT TRACKINGINFO", "CLIENT CACHING NO",
    "FUNCTION LOAD #!lua\tname=l\nredis.register_function('f',function(k,a)return(redis.pcall(unpack(a)))end)",
    "FUNCTION DELETE l", "FUNCTION LIST", "FCALL f c k TYPE k", "FCALL f 0 SETBIT k c c", "FCALL_RO f 0 GET k",
];
