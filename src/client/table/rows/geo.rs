//! Places on earth, in sorted sets.

use crate::client::batch;
use crate::client::commands::elements;
use crate::client::lookup;
use crate::client::table::{self, Command, Deprecation, Group, Run, categories, flags, key_behind, keys};

/// What rows leave out.
const ROW: Command = Command { group: Group::Geo, categories: categories("geo"), ..table::ROW };

pub(super) const ROWS: &[Command] = &[
    Command {
        name: "geoadd",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(batch::run),
        arity: -5,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "RW update")],
        since: "3.2.0",
        summary: "Add one or more geospatial items in the geospatial index represented using a sorted set",
        complexity: "O(log(N)) for each item added, where N is the number of elements in the sorted set.",
        arguments: "key [condition:<NX|XX>] [CH] longitude-latitude-member:(longitude:double latitude:double member)...",
        ..ROW
    },
    Command {
        name: "geodist",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -4,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.0",
        summary: "Returns the distance between two members of a geospatial index",
        complexity: "O(log(N))",
        arguments: "key member1 member2 [unit:<M|KM|FT|MI>]",
        ..ROW
    },
    Command {
        name: "geohash",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -2,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.0",
        summary: "Returns members of a geospatial index as standard geohash strings",
        complexity: "O(log(N)) for each member requested, where N is the number of elements in the sorted set.",
        arguments: "key [member...]",
        ..ROW
    },
    Command {
        name: "geopos",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -2,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.0",
        summary: "Returns longitude and latitude of members of a geospatial index",
        complexity: "O(N) where N is the number of members requested.",
        arguments: "key [member...]",
        ..ROW
    },
    Command {
        name: "geosearch",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -7,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "6.2.0",
        summary: "Query a sorted set representing a geospatial index to fetch members inside an area of a box or a circle.",
        complexity: "O(N+log(M)) where N is the number of elements in the grid-aligned bounding box area around the shape provided as the filter and M is the number of items inside the shape",
        arguments: "key from:<FROMMEMBER member|FROMLONLAT longitude-latitude:(longitude:double latitude:double)> by:<circle:(BYRADIUS radius:double unit:<M|KM|FT|MI>)|box:(BYBOX width:double height:double unit:<M|KM|FT|MI>)> [order:<ASC|DESC>] [count:(COUNT count:integer [ANY])] [WITHCOORD] [WITHDIST] [WITHHASH]",
        ..ROW
    },
    Command {
        name: "geosearchstore",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -8,
        flags: flags("write denyoom"),
        keys: &[keys(1, 0, 1, "OW update"), keys(2, 0, 1, "RO access")],
        since: "6.2.0",
        summary: "Query a sorted set representing a geospatial index to fetch members inside an area of a box or a circle, and store the result in another key.",
        complexity: "O(N+log(M)) where N is the number of elements in the grid-aligned bounding box area around the shape provided as the filter and M is the number of items inside the shape",
        arguments: "destination:key source:key from:<FROMMEMBER member|FROMLONLAT longitude-latitude:(longitude:double latitude:double)> by:<circle:(BYRADIUS radius:double unit:<M|KM|FT|MI>)|box:(BYBOX width:double height:double unit:<M|KM|FT|MI>)> [order:<ASC|DESC>] [count:(COUNT count:integer [ANY])] [STOREDIST]",
        ..ROW
    },
    Command {
        name: "georadius",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -6,
        flags: flags("write denyoom movablekeys"),
        keys: &[
            keys(1, 0, 1, "RO access"),
            key_behind("STORE", 6, "OW update"),
            key_behind("STOREDIST", 6, "OW update"),
        ],
        since: "3.2.0",
        summary: "Query a sorted set representing a geospatial index to fetch members matching a given maximum distance from a point",
        complexity: "O(N+log(M)) where N is the number of elements inside the bounding box of the circular area delimited by center and radius and M is the number of items inside the index.",
        deprecated: Some(Deprecation {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` argument",
        }),
        arguments: "key longitude:double latitude:double radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>] [store:<STORE key|STOREDIST key>]",
        ..ROW
    },
    Command {
        name: "georadius_ro",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -6,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.10",
        summary: "A read-only variant for GEORADIUS",
        complexity: "O(N+log(M)) where N is the number of elements inside the bounding box of the circular area delimited by center and radius and M is the number of items inside the index.",
        deprecated: Some(Deprecation {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` with the `BYRADIUS` argument",
        }),
        arguments: "key longitude:double latitude:double radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>]",
        ..ROW
    },
    Command {
        name: "georadiusbymember",
        run: Run::Task(|cx, args| Box::pin(elements::combine(cx, args))),
        arity: -5,
        flags: flags("write denyoom movablekeys"),
        keys: &[
            keys(1, 0, 1, "RO access"),
            key_behind("STORE", 5, "OW update"),
            key_behind("STOREDIST", 5, "OW update"),
        ],
        since: "3.2.0",
        summary: "Query a sorted set representing a geospatial index to fetch members matching a given maximum distance from a member",
        complexity: "O(N+log(M)) where N is the number of elements inside the bounding box of the circular area delimited by center and radius and M is the number of items inside the index.",
        deprecated: Some(Deprecation {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` and `GEOSEARCHSTORE` with the `BYRADIUS` and `FROMMEMBER` arguments",
        }),
        arguments: "key member radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>] [store:<STORE key|STOREDIST key>]",
        ..ROW
    },
    Command {
        name: "georadiusbymember_ro",
        run: Run::Task(|cx, args| Box::pin(elements::run(cx, args))),
        hot: Some(lookup::run),
        arity: -5,
        flags: flags("readonly"),
        keys: &[keys(1, 0, 1, "RO access")],
        since: "3.2.10",
        summary: "A read-only variant for GEORADIUSBYMEMBER",
        complexity: "O(N+log(M)) where N is the number of elements inside the bounding box of the circular area delimited by center and radius and M is the number of items inside the index.",
        deprecated: Some(Deprecation {
            since: "6.2.0",
            replaced_by: "`GEOSEARCH` with the `BYRADIUS` and `FROMMEMBER` arguments",
        }),
        arguments: "key member radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>]",
        ..ROW
    },
];
