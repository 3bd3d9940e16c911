//! Geospatial commands, which store locations in sorted sets.

use crate::client::batch;
use crate::client::collection_read;
use crate::client::commands::collections;
use crate::client::table::{
    self, Command, Deprecation, EventSpec, Group, Handler, Traits, categories, flags, key_after, keys,
};

/// Default values for the entries in this file.
const DEFAULTS: Command = Command { group: Group::Geo, categories: categories("geo"), ..table::DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "geoadd",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(batch::run),
        arity: -5,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW update")],
        traits: Traits::SIGNALS,
        events: Some(EventSpec::new('z', |log| log.updated("zadd"))),
        since: "3.2.0",
        summary: "Store named locations in a sorted set, with their coordinates encoded as scores",
        complexity: "O(M log N) for M members given and a sorted set of N members",
        arguments: "key [condition:<NX|XX>] [CH] longitude-latitude-member:(longitude:double latitude:double member)...",
        ..DEFAULTS
    },
    Command {
        name: "geodist",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.0",
        summary: "Measure the great-circle distance from one stored location to another",
        complexity: "O(log N) for N members",
        arguments: "key member1 member2 [unit:<M|KM|FT|MI>]",
        ..DEFAULTS
    },
    Command {
        name: "geohash",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -2,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.0",
        summary: "Encode stored locations as 11-character geohashes",
        complexity: "O(M log N) for M members given and a sorted set of N members",
        arguments: "key [member...]",
        ..DEFAULTS
    },
    Command {
        name: "geopos",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -2,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.0",
        summary: "Look up the coordinates of stored locations",
        complexity: "O(M log N) for M members given and a sorted set of N members",
        arguments: "key [member...]",
        ..DEFAULTS
    },
    Command {
        name: "geosearch",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -7,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "6.2.0",
        summary: "Find the locations within a radius or rectangle around a point or a member",
        complexity: "O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area",
        arguments: "key from:<FROMMEMBER member|FROMLONLAT longitude-latitude:(longitude:double latitude:double)> by:<circle:(BYRADIUS radius:double unit:<M|KM|FT|MI>)|box:(BYBOX width:double height:double unit:<M|KM|FT|MI>)> [order:<ASC|DESC>] [count:(COUNT count:integer [ANY])] [WITHCOORD] [WITHDIST] [WITHHASH]",
        ..DEFAULTS
    },
    Command {
        name: "geosearchstore",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -8,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update"), keys(2, 0, 1, "RO access")],
        events: Some(EventSpec::new('z', |log| log.replaced("geosearchstore"))),
        since: "6.2.0",
        summary: "Run GEOSEARCH, and overwrite the destination key with the matches",
        complexity: "O(log N + M log M) for a source of N members; M is the number of members examined or stored, plus the previous size of the destination",
        arguments: "destination:key source:key from:<FROMMEMBER member|FROMLONLAT longitude-latitude:(longitude:double latitude:double)> by:<circle:(BYRADIUS radius:double unit:<M|KM|FT|MI>)|box:(BYBOX width:double height:double unit:<M|KM|FT|MI>)> [order:<ASC|DESC>] [count:(COUNT count:integer [ANY])] [STOREDIST]",
        ..DEFAULTS
    },
    Command {
        name: "georadius",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -6,
        flags: flags("write denyoom movablekeys"),
        keys: &[
            keys(1, 0, 1, "RO access"),
            key_after("STORE", 6, "OW update"),
            key_after("STOREDIST", 6, "OW update"),
        ],
        events: Some(EventSpec::new('z', |log| log.replaced("georadiusstore"))),
        since: "3.2.0",
        summary: "Find the locations within a radius of given coordinates, and optionally store them",
        complexity: "O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area",
        deprecated: Some(Deprecation {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH ... BYRADIUS` or `GEOSEARCHSTORE ... BYRADIUS`",
        }),
        arguments: "key longitude:double latitude:double radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>] [store:<STORE key|STOREDIST key>]",
        ..DEFAULTS
    },
    Command {
        name: "georadius_ro",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -6,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.10",
        summary: "Like GEORADIUS, but without the STORE and STOREDIST options",
        complexity: "O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area",
        deprecated: Some(Deprecation { since: "6.2.0", replaced_by: "`GEOSEARCH ... BYRADIUS`" }),
        arguments: "key longitude:double latitude:double radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>]",
        ..DEFAULTS
    },
    Command {
        name: "georadiusbymember",
        handler: Handler::Task(|cx, args| Box::pin(collections::run_multi_key(cx, args))),
        arity: -5,
        flags: flags("write denyoom movablekeys"),
        keys: &[
            keys(1, 0, 1, "RO access"),
            key_after("STORE", 5, "OW update"),
            key_after("STOREDIST", 5, "OW update"),
        ],
        events: Some(EventSpec::new('z', |log| log.replaced("georadiusstore"))),
        since: "3.2.0",
        summary: "Find the locations within a radius of a stored location, and optionally store them",
        complexity: "O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area",
        deprecated: Some(Deprecation {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH ... FROMMEMBER ... BYRADIUS`, or the same with `GEOSEARCHSTORE`",
        }),
        arguments: "key member radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>] [store:<STORE key|STOREDIST key>]",
        ..DEFAULTS
    },
    Command {
        name: "georadiusbymember_ro",
        handler: Handler::Task(|cx, args| Box::pin(collections::run(cx, args))),
        fast_path: Some(collection_read::run),
        arity: -5,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.10",
        summary: "Like GEORADIUSBYMEMBER, but without the STORE and STOREDIST options",
        complexity: "O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area",
        deprecated: Some(Deprecation {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH ... FROMMEMBER ... BYRADIUS`",
        }),
        arguments: "key member radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>]",
        ..DEFAULTS
    },
];
