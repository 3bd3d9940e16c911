//! Geospatial commands (`GEOADD` and others), which store positions as sorted set scores.
//!
//! A score is a 52-bit geohash, which interleaves 26 bits of longitude with 26 bits of latitude. The scores
//! that share a prefix therefore form a rectangle on the map, called a *geohash cell*, and a search reads
//! only the score ranges of a few such cells: see [`geohash`](crate::geohash).

mod polygon;

use gyre_protocol::Reply;
use gyre_storage::{Element, Sorter};

use crate::args::{is_keyword, parse_at_least, parse_double, parse_i64};
use crate::collection::NameArgs;
use crate::error::{CommandError, CommandResult, text_error};
use crate::geohash::{Point, Shape, encode_geohash, truncate_to_u64};
use crate::key_view::KeyView;
use crate::multi_key::destination_and_one_source;
use crate::sorted_set::{KIND, ZaddOptions, add_members, store_as_sorted_set, with_score};
use crate::spec::key_spec::{key, key_after, keys};
use crate::spec::{CommandSpec, Group, Handler, Lookups, Traits};
use crate::{KeyPositions, MultiKeyResult};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Geo.command("geoadd", -5, Handler::Collection(geoadd))
        .flags("write denyoom").key_specs(&[key("RW update")]).with(Traits::SIGNALS)
        .named_elements(KIND, NameArgs::LastOfGroup(3)).events('z', |log| log.updated("zadd"))
        .arguments("key [condition:<NX|XX>] [CH] longitude-latitude-member:(longitude:double latitude:double member)...")
        .since("3.2.0").complexity("O(M log N) for M members given and a sorted set of N members")
        .summary("Store named locations in a sorted set, with their coordinates encoded as scores"),
    Group::Geo.command("geodist", -4, Handler::Collection(geodist))
        .flags("readonly").key_specs(&[key("RO access")]).named_elements(KIND, NameArgs::All)
        .arguments("key member1 member2 [unit:<M|KM|FT|MI>]").since("3.2.0")
        .complexity("O(log N) for N members")
        .summary("Measure the great-circle distance from one stored location to another"),
    Group::Geo.command("geohash", -2, Handler::Collection(geohash))
        .flags("readonly").key_specs(&[key("RO access")]).named_elements(KIND, NameArgs::All)
        .arguments("key [member...]").since("3.2.0")
        .complexity("O(M log N) for M members given and a sorted set of N members")
        .summary("Encode stored locations as 11-character geohashes"),
    Group::Geo.command("geopos", -2, Handler::Collection(geopos))
        .flags("readonly").key_specs(&[key("RO access")]).named_elements(KIND, NameArgs::All)
        .arguments("key [member...]").since("3.2.0")
        .complexity("O(M log N) for M members given and a sorted set of N members")
        .summary("Look up the coordinates of stored locations"),
    Group::Geo.command("geosearch", -7, Handler::Collection(geosearch))
        .flags("readonly").key_specs(&[key("RO access")])
        .lookups(Lookups::FIRST)
        .arguments("key from:<FROMMEMBER member|FROMLONLAT longitude-latitude:(longitude:double latitude:double)> by:<circle:(BYRADIUS radius:double unit:<M|KM|FT|MI>)|box:(BYBOX width:double height:double unit:<M|KM|FT|MI>)|polygon:(BYPOLYGON num-vertices:integer vertices:(longitude:double latitude:double)...)> [order:<ASC|DESC>] [count:(COUNT count:integer [ANY])] [WITHCOORD] [WITHDIST] [WITHHASH]")
        .since("6.2.0")
        .complexity("O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area")
        .summary("Find the locations within a radius or rectangle around a point or a member"),
    Group::Geo.command("geosearchstore", -8, Handler::combine(destination_and_one_source, geosearchstore))
        .flags("write denyoom").key_specs(&[key("OW update"), keys(2, 0, 1, "RO access")])
        .events('z', |log| log.replaced("geosearchstore"))
        .lookups(Lookups::FIRST)
        .arguments("destination:key source:key from:<FROMMEMBER member|FROMLONLAT longitude-latitude:(longitude:double latitude:double)> by:<circle:(BYRADIUS radius:double unit:<M|KM|FT|MI>)|box:(BYBOX width:double height:double unit:<M|KM|FT|MI>)|polygon:(BYPOLYGON num-vertices:integer vertices:(longitude:double latitude:double)...)> [order:<ASC|DESC>] [count:(COUNT count:integer [ANY])] [STOREDIST]")
        .since("6.2.0")
        .complexity("O(log N + M log M) for a source of N members; M is the number of members examined or stored, plus the previous size of the destination")
        .summary("Run GEOSEARCH, and overwrite the destination key with the matches"),
    Group::Geo.command("georadius", -6,
        Handler::combine(georadius_key_positions, |keys, args| search_from_point(source_key(keys)?, args.get(1..).unwrap_or_default(), true)))
        .flags("write denyoom movablekeys")
        .key_specs(&[key("RO access"), key_after("STORE", 6, "OW update"), key_after("STOREDIST", 6, "OW update")])
        .events('z', |log| log.replaced("georadiusstore"))
        .lookups(Lookups::FIRST)
        .arguments("key longitude:double latitude:double radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>] [store:<STORE key|STOREDIST key>]")
        .since("3.2.0")
        .complexity("O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area")
        .deprecated("6.2.0", "`GEOSEARCH ... BYRADIUS` or `GEOSEARCHSTORE ... BYRADIUS`")
        .summary("Find the locations within a radius of given coordinates, and optionally store them"),
    Group::Geo.command("georadius_ro", -6, Handler::Collection(georadius))
        .flags("readonly").key_specs(&[key("RO access")])
        .lookups(Lookups::FIRST)
        .arguments("key longitude:double latitude:double radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>]")
        .since("3.2.10")
        .complexity("O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area")
        .deprecated("6.2.0", "`GEOSEARCH ... BYRADIUS`")
        .summary("Like GEORADIUS, but without the STORE and STOREDIST options"),
    Group::Geo.command("georadiusbymember", -5,
        Handler::combine(georadius_key_positions, |keys, args| search_from_member(source_key(keys)?, args.get(1..).unwrap_or_default(), true)))
        .flags("write denyoom movablekeys")
        .key_specs(&[key("RO access"), key_after("STORE", 5, "OW update"), key_after("STOREDIST", 5, "OW update")])
        .events('z', |log| log.replaced("georadiusstore"))
        .lookups(Lookups::FIRST)
        .arguments("key member radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>] [store:<STORE key|STOREDIST key>]")
        .since("3.2.0")
        .complexity("O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area")
        .deprecated("6.2.0", "`GEOSEARCH ... FROMMEMBER ... BYRADIUS`, or the same with `GEOSEARCHSTORE`")
        .summary("Find the locations within a radius of a stored location, and optionally store them"),
    Group::Geo.command("georadiusbymember_ro", -5, Handler::Collection(georadiusbymember))
        .flags("readonly").key_specs(&[key("RO access")])
        .lookups(Lookups::FIRST)
        .arguments("key member radius:double unit:<M|KM|FT|MI> [WITHCOORD] [WITHDIST] [WITHHASH] [count:(COUNT count:integer [ANY])] [order:<ASC|DESC>]")
        .since("3.2.10")
        .complexity("O(log N + M log M) for a sorted set of N members, of which M are in the geohash cells that cover the area")
        .deprecated("6.2.0", "`GEOSEARCH ... FROMMEMBER ... BYRADIUS`")
        .summary("Like GEORADIUSBYMEMBER, but without the STORE and STOREDIST options"),
];

/// The base-32 alphabet of geohashes.
const BASE32_DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";

const MEMBER_NOT_FOUND: CommandError = CommandError::text("ERR could not decode requested zset member");

/// `GEOADD key [NX | XX] [CH] longitude latitude member …`: the number of members added, or with `CH` the
/// number changed.
fn geoadd(key: &mut KeyView, mut args: &[&[u8]]) -> CommandResult {
    let mut options = ZaddOptions::default();
    while let Some((arg, leftover_args)) = args.split_first() {
        match arg {
            _ if is_keyword(arg, "NX") => options.nx = true,
            _ if is_keyword(arg, "XX") => options.xx = true,
            _ if is_keyword(arg, "CH") => options.ch = true,
            _ => break,
        }
        args = leftover_args;
    }
    let (members, leftover_args) = args.as_chunks::<3>();
    if members.is_empty() || !leftover_args.is_empty() || options.nx && options.xx {
        return Err(CommandError::SYNTAX);
    }
    let members: Result<Vec<(f64, &[u8])>, CommandError> = members
        .iter()
        .map(|&[longitude, latitude, name]| Ok((parse_point(longitude, latitude)?.score(), name)))
        .collect();
    add_members(key, &members?, options)
}

/// `GEODIST key member1 member2 [unit]`.
fn geodist(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[one, other, ref options @ ..] = args else { return Err(CommandError::SYNTAX) };
    let meters_per_unit = match options {
        [] => 1.0,
        [name] => parse_unit(name)?,
        _ => return Err(CommandError::SYNTAX),
    };
    key.check_kind(KIND)?;
    let points = position(key, one).zip(position(key, other));
    Ok(points.map_or(Reply::Null, |(one, other)| distance_reply(one.distance(other) / meters_per_unit)))
}

/// `GEOHASH key member …`: an 11-character geohash for each member. As in Redis, the last character is always
/// `0`, because a score has only enough bits for ten characters.
fn geohash(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    let text = |point: Point| {
        // Scores cover latitudes only up to about ±85°, whereas standard geohashes cover ±90°, so the
        // position must be encoded again. The shift pads the 52 bits to 11 digits of 5 bits.
        let bits = encode_geohash(point, 90.0) << 3;
        let digit =
            |index: u32| BASE32_DIGITS.get(usize::try_from(bits >> (50 - 5 * index) & 31).ok()?).copied();
        Reply::Bulk((0..10).filter_map(digit).chain(*b"0").collect())
    };
    Ok(Reply::Array(args.iter().map(|name| position(key, name).map_or(Reply::Null, text)).collect()))
}

/// `GEOPOS key member …`.
fn geopos(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    let pair = |name: &&[u8]| position(key, name).map_or(Reply::NullArray, coordinates_reply);
    Ok(Reply::Array(args.iter().map(pair).collect()))
}

/// `GEOSEARCH key center shape [options]`, where `center` is `FROMMEMBER member` or `FROMLONLAT longitude
/// latitude`, and `shape` is `BYRADIUS radius unit` or `BYBOX width height unit`.
fn geosearch(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.compute_reply(|key| Ok(run_geosearch(key, args, None)?.into_query_reply()))
}

/// `GEOSEARCHSTORE destination source …`, with the options of `GEOSEARCH`: the number of members found. With
/// `STOREDIST`, the stored scores are the distances from the center instead of the positions.
fn geosearchstore(keys: &[KeyView], args: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    run_geosearch(source_key(keys)?, args.get(2..).unwrap_or_default(), Some(StoredScores::Positions))
}

/// Runs `GEOSEARCH`, or `GEOSEARCHSTORE` if `stored_scores` is `Some`. `args` are the arguments after the
/// keys.
fn run_geosearch(
    key: &KeyView,
    args: &[&[u8]],
    stored_scores: Option<StoredScores>,
) -> Result<MultiKeyResult, CommandError> {
    key.check_kind(KIND)?;
    let mut search = Search { is_geosearch: true, stored_scores, ..Search::default() };
    search.parse(key, args)?;
    search.run(key)
}

/// `GEORADIUS_RO key longitude latitude radius unit [options]`.
fn georadius(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.compute_reply(|key| Ok(search_from_point(key, args, false)?.into_query_reply()))
}

/// Runs `GEORADIUS`. The options `STORE` and `STOREDIST` are accepted only if `may_store` is true.
fn search_from_point(key: &KeyView, args: &[&[u8]], may_store: bool) -> Result<MultiKeyResult, CommandError> {
    key.check_kind(KIND)?;
    let &[longitude, latitude, radius, unit, ref options @ ..] = args else {
        return Err(CommandError::SYNTAX);
    };
    let center = Some(Center::At(parse_point(longitude, latitude)?));
    let mut search =
        Search { center, shape: Some(parse_radius(radius, unit)?), may_store, ..Search::default() };
    search.parse(key, options)?;
    search.run(key)
}

/// `GEORADIUSBYMEMBER_RO key member radius unit [options]`.
fn georadiusbymember(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.compute_reply(|key| Ok(search_from_member(key, args, false)?.into_query_reply()))
}

/// Runs `GEORADIUSBYMEMBER`. The options `STORE` and `STOREDIST` are accepted only if `may_store` is true.
fn search_from_member(
    key: &KeyView,
    args: &[&[u8]],
    may_store: bool,
) -> Result<MultiKeyResult, CommandError> {
    key.check_kind(KIND)?;
    let &[name, radius, unit, ref options @ ..] = args else { return Err(CommandError::SYNTAX) };
    let mut search = Search { center: Some(Center::of_member(key, name)?), may_store, ..Search::default() };
    // Like Redis, do not validate the radius and its unit if the key does not exist.
    if key.len(KIND) > 0 {
        search.shape = Some(parse_radius(radius, unit)?);
    }
    search.parse(key, options)?;
    search.run(key)
}

/// Finds the positions of the keys in the arguments of `GEORADIUS` or `GEORADIUSBYMEMBER`: `source … [STORE
/// destination | STOREDIST destination]`. If several destinations are given, the last one is used.
fn georadius_key_positions(args: &[&[u8]]) -> Result<KeyPositions, CommandError> {
    // Options begin at index 4 at the earliest, after the `key member radius unit` of `GEORADIUSBYMEMBER`.
    let (mut destination, mut options) = (None, args.iter().enumerate().skip(4));
    while let Some((_, option)) = options.next() {
        if is_keyword(option, "STORE") || is_keyword(option, "STOREDIST") {
            destination = options.next().map(|(index, _)| index).or(destination);
        }
    }
    if args.is_empty() { Err(CommandError::SYNTAX) } else { Ok(KeyPositions { destination, sources: 0..1 }) }
}

/// The key that the command searches, which is the only element of `keys`.
fn source_key(keys: &[KeyView]) -> Result<&KeyView, CommandError> {
    keys.first().ok_or(CommandError::SYNTAX)
}

/// The center of a search.
#[derive(Clone, Copy, Debug)]
enum Center {
    At(Point),
    /// The command names a member as the center, but the key does not exist. The search then finds nothing.
    MissingKey,
}

impl Center {
    fn of_member(key: &KeyView, name: &[u8]) -> Result<Center, CommandError> {
        match position(key, name) {
            Some(point) => Ok(Center::At(point)),
            None if key.len(KIND) == 0 => Ok(Center::MissingKey),
            None => Err(MEMBER_NOT_FOUND),
        }
    }
}

/// The meaning of the scores in a stored result.
#[derive(Clone, Copy, Debug)]
enum StoredScores {
    Positions,
    Distances,
}

/// The parsed arguments of a search.
#[derive(Debug, Default)]
struct Search {
    /// Whether the center and shape come from options, as in `GEOSEARCH`, and not from positional arguments.
    is_geosearch: bool,
    center: Option<Center>,
    /// The search area, and the number of meters in the distance unit that the command uses.
    shape: Option<(Shape, f64)>,
    /// If set, `center` and `shape` enclose the polygon.
    polygon: Option<polygon::Polygon>,
    /// Whether the options `STORE destination` and `STOREDIST destination` are allowed.
    may_store: bool,
    /// The kind of scores to store at the destination key. `None` if the command only replies with the
    /// matches.
    stored_scores: Option<StoredScores>,
    with_distance: bool,
    with_hash: bool,
    with_coordinates: bool,
    /// Whether the order by distance is `DESC` rather than `ASC`. `None` if neither option was given.
    is_descending: Option<bool>,
    count: Option<usize>,
    /// The `ANY` option: stop at the first `count` matches, instead of finding the nearest ones.
    accepts_any_matches: bool,
}

impl Search {
    fn parse(&mut self, key: &KeyView, mut args: &[&[u8]]) -> Result<(), CommandError> {
        // If an option for the center or the shape is repeated, the last one is used. Combining `FROMMEMBER`
        // with `FROMLONLAT`, or `BYRADIUS` with `BYBOX`, is an error.
        let (mut from_member, mut from_point, mut by_radius, mut by_box) = (false, false, false, false);
        while let Some((option, remaining_args)) = args.split_first() {
            args = remaining_args;
            match (option, remaining_args) {
                _ if is_keyword(option, "WITHDIST") => self.with_distance = true,
                _ if is_keyword(option, "WITHHASH") => self.with_hash = true,
                _ if is_keyword(option, "WITHCOORD") => self.with_coordinates = true,
                (_, [count, rest @ ..])
                    if self.is_geosearch
                        && self.center.is_none()
                        && self.shape.is_none()
                        && is_keyword(option, "BYPOLYGON") =>
                {
                    let count =
                        parse_i64(count).map_err(|_| CommandError::text("ERR invalid number of vertices"))?;
                    let count =
                        usize::try_from(count).ok().filter(|count| (3..=rest.len() / 2).contains(count));
                    let coordinates;
                    (coordinates, args) = rest.split_at(
                        2 * count.ok_or(CommandError::text(
                            "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices",
                        ))?,
                    );
                    let vertices = coordinates
                        .as_chunks()
                        .0
                        .iter()
                        .map(|[longitude, latitude]| parse_point(longitude, latitude));
                    let (center, circle) = self
                        .polygon
                        .insert(polygon::Polygon(vertices.collect::<Result<_, _>>()?))
                        .enclosing_circle();
                    (self.center, self.shape) = (Some(Center::At(center)), Some((circle, 1.0)));
                    (from_member, from_point, by_radius, by_box) = (true, true, true, true);
                }
                _ if is_keyword(option, "ANY") => self.accepts_any_matches = true,
                _ if is_keyword(option, "ASC") => self.is_descending = Some(false),
                _ if is_keyword(option, "DESC") => self.is_descending = Some(true),
                (_, [count, remaining_args @ ..]) if is_keyword(option, "COUNT") => {
                    // Check first that `count` is an integer, because Redis has separate errors for a count
                    // that is not an integer and for one that is not positive.
                    parse_i64(count)?;
                    self.count = Some(parse_at_least(1, count, "ERR COUNT must be > 0")?);
                    args = remaining_args;
                }
                (_, [name, remaining_args @ ..])
                    if self.is_geosearch && !from_point && is_keyword(option, "FROMMEMBER") =>
                {
                    (self.center, from_member, args) =
                        (Some(Center::of_member(key, name)?), true, remaining_args);
                }
                (_, [longitude, latitude, remaining_args @ ..])
                    if self.is_geosearch && !from_member && is_keyword(option, "FROMLONLAT") =>
                {
                    let center = Center::At(parse_point(longitude, latitude)?);
                    (self.center, from_point, args) = (Some(center), true, remaining_args);
                }
                (_, [radius, unit, remaining_args @ ..])
                    if self.is_geosearch && !by_box && is_keyword(option, "BYRADIUS") =>
                {
                    (self.shape, by_radius, args) = (Some(parse_radius(radius, unit)?), true, remaining_args);
                }
                (_, [width, height, unit, remaining_args @ ..])
                    if self.is_geosearch && !by_radius && is_keyword(option, "BYBOX") =>
                {
                    (self.shape, by_box, args) =
                        (Some(parse_rectangle(width, height, unit)?), true, remaining_args);
                }
                _ if self.is_geosearch && self.stored_scores.is_some() && is_keyword(option, "STOREDIST") => {
                    self.stored_scores = Some(StoredScores::Distances);
                }
                (_, [_, remaining_args @ ..]) if self.may_store && is_keyword(option, "STORE") => {
                    (self.stored_scores, args) = (Some(StoredScores::Positions), remaining_args);
                }
                (_, [_, remaining_args @ ..]) if self.may_store && is_keyword(option, "STOREDIST") => {
                    (self.stored_scores, args) = (Some(StoredScores::Distances), remaining_args);
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(())
    }

    fn run(&self, key: &KeyView) -> Result<MultiKeyResult, CommandError> {
        let reject = |text: String| Err(text_error(text));
        let command_description = match self.stored_scores {
            _ if !self.is_geosearch => "STORE option in GEORADIUS",
            None => "GEOSEARCH",
            Some(_) => "GEOSEARCHSTORE",
        };
        if self.stored_scores.is_some() && (self.with_distance || self.with_hash || self.with_coordinates) {
            return reject(format!(
                "ERR {command_description} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            ));
        }
        if self.is_geosearch && self.center.is_none() {
            return reject(format!(
                "ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {command_description}"
            ));
        }
        if self.is_geosearch && self.shape.is_none() {
            return reject(format!(
                "ERR exactly one of BYRADIUS and BYBOX can be specified for {command_description}"
            ));
        }
        if self.accepts_any_matches && self.count.is_none() {
            return Err(CommandError::text("ERR the ANY argument requires COUNT argument"));
        }
        let found = self.find(key);
        Ok(match self.stored_scores {
            None => MultiKeyResult::array(
                key,
                found.map(|(member, distance)| self.format_match(&member, distance)),
            ),
            Some(StoredScores::Positions) => store_as_sorted_set(key, found.map(|(member, _)| member)),
            Some(StoredScores::Distances) => {
                store_as_sorted_set(key, found.map(|(member, distance)| with_score(&member, distance)))
            }
        })
    }

    /// The matching members, with their distances in the search's unit.
    fn find<'a>(&'a self, key: &'a KeyView) -> Box<dyn Iterator<Item = (Element, f64)> + 'a> {
        let (Some(Center::At(center)), Some((shape, meters_per_unit))) = (self.center, self.shape) else {
            return Box::new(std::iter::empty());
        };
        let count = self.count.unwrap_or(usize::MAX);
        let scan_limit = if self.accepts_any_matches { count } else { usize::MAX };
        let (mut cells, center_cell) = (shape.covering_cells(center), shape.center_cell(center));
        // Like Redis, start with the geohash cell that contains the center. The order of the cells determines
        // which members `ANY` returns, and the order of an unsorted reply.
        cells.sort_by_key(|cell| cell.end <= center_cell.start || center_cell.end <= cell.start);
        let members = cells.into_iter().flat_map(|cell| {
            let first = key.score_rank(|score, _| score < cell.start);
            key.elements()
                .scan_by_score(first..key.len(KIND))
                .take_while(move |member| member.score() < cell.end)
        });
        let matches = members
            .filter(|member| {
                self.polygon
                    .as_ref()
                    .is_none_or(|polygon| polygon.contains(Point::from_score(member.score())))
            })
            .filter_map(move |member| {
                shape.distance(center, Point::from_score(member.score())).map(|meters| (member, meters))
            })
            .take(scan_limit);
        let to_unit = move |(member, meters)| (member, meters / meters_per_unit);
        // `COUNT` without `ANY` returns the nearest members, so it implies `ASC` unless `DESC` was given.
        let implies_asc = self.count.is_some() && !self.accepts_any_matches;
        match self.is_descending.or(implies_asc.then_some(false)) {
            Some(is_descending) => {
                Box::new(sort_by_distance(key, matches, is_descending).take(count).map(to_unit))
            }
            None => Box::new(matches.map(to_unit)),
        }
    }

    fn format_match(&self, member: &Element, distance: f64) -> Reply {
        let name = Reply::bulk(member.name());
        let details = [
            self.with_distance.then(|| distance_reply(distance)),
            self.with_hash.then(|| Reply::Integer(truncate_to_u64(member.score()).cast_signed())),
            self.with_coordinates.then(|| coordinates_reply(Point::from_score(member.score()))),
        ];
        let details: Vec<Reply> = details.into_iter().flatten().collect();
        if details.is_empty() { name } else { Reply::Array([vec![name], details].concat()) }
    }
}

/// Sorts members by the distances that accompany them. The sort is stable, and spills to disk.
fn sort_by_distance(
    key: &KeyView,
    matches: impl Iterator<Item = (Element, f64)>,
    is_descending: bool,
) -> impl Iterator<Item = (Element, f64)> {
    // An item carries its distance in place of its version. Distances are not negative, so their bits have the same order.
    let mask = if is_descending { u64::MAX } else { 0 };
    let items = matches.map(move |(mut member, distance)| {
        member.version.hlc.0 = distance.to_bits() ^ mask;
        member
    });
    let sorter = Sorter::new(&key.spill_space(), |one, other| one.version.hlc.cmp(&other.version.hlc));
    sorter.sort(items).map(move |member| {
        let distance = f64::from_bits(member.version.hlc.0 ^ mask);
        (member, distance)
    })
}

/// The position of a member.
fn position(key: &KeyView, name: &[u8]) -> Option<Point> {
    key.score(name).map(Point::from_score)
}

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<Point, CommandError> {
    let (longitude, latitude) = (parse_double(longitude)?, parse_double(latitude)?);
    Point::new(longitude, latitude).ok_or_else(|| {
        text_error(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"))
    })
}

/// Parses the name of a distance unit, and returns the length of that unit in meters.
fn parse_unit(name: &[u8]) -> Result<f64, CommandError> {
    match name.to_ascii_lowercase().as_slice() {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(CommandError::text("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

/// Parses `radius unit`. Returns the circle, and the length of the unit in meters.
fn parse_radius(radius: &[u8], unit_name: &[u8]) -> Result<(Shape, f64), CommandError> {
    let radius = parse_double(radius).map_err(|_| CommandError::text("ERR need numeric radius"))?;
    if radius < 0.0 {
        return Err(CommandError::text("ERR radius cannot be negative"));
    }
    let meters_per_unit = parse_unit(unit_name)?;
    Ok((Shape::Circle { radius: radius * meters_per_unit }, meters_per_unit))
}

/// Parses `width height unit`. Returns the rectangle, and the length of the unit in meters.
fn parse_rectangle(width: &[u8], height: &[u8], unit_name: &[u8]) -> Result<(Shape, f64), CommandError> {
    let width = parse_double(width).map_err(|_| CommandError::text("ERR need numeric width"))?;
    let height = parse_double(height).map_err(|_| CommandError::text("ERR need numeric height"))?;
    if width < 0.0 || height < 0.0 {
        return Err(CommandError::text("ERR height or width cannot be negative"));
    }
    let meters_per_unit = parse_unit(unit_name)?;
    Ok((
        Shape::Rectangle { width: width * meters_per_unit, height: height * meters_per_unit },
        meters_per_unit,
    ))
}

fn distance_reply(distance: f64) -> Reply {
    Reply::Bulk(format!("{distance:.4}").into_bytes())
}

fn coordinates_reply(point: Point) -> Reply {
    Reply::Array(vec![Reply::Double(point.longitude), Reply::Double(point.latitude)])
}

#[cfg(test)]
mod tests;
