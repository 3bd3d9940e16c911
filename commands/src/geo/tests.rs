//! Tests of the geospatial commands.

use crate::testing::Keyspace;

#[test]
fn replies_match_redis() {
    let lines = "
            geosearch key FROMMEMBER x BYRADIUS 1 m  = []
            geoadd key 13.361389 38.115556 Palermo 15.087269 37.502669 Catania = 2
            zscore key Palermo                       = 3479099956230698
            geodist key Palermo Catania              = 166274.1516
            geodist key Palermo Catania MI           = 103.3182
            geodist key Palermo x                    = nil
            geohash key Palermo Catania x            = [sqc8b49rny0 sqdtr74hyu0 nil]
            geopos key Palermo x                     = [[13.361389338970184 38.1155563954963] nil array]
            georadius key 15 37 200 km WITHDIST DESC = [[Palermo 190.4424] [Catania 56.4413]]
            georadiusbymember key Palermo 200 km ASC = [Palermo Catania]
            geosearch key FROMLONLAT 15 37 BYBOX 400 400 km COUNT 1 WITHHASH = [[Catania 3479447370796909]]
            geosearch key FROMMEMBER x BYRADIUS 1 m  = ERR could not decode requested zset member
            geosearch key FROMMEMBER Palermo BYRADIUS 1 m ANY = ERR the ANY argument requires COUNT argument
            geoadd key 181 0 x                       = ERR invalid longitude,latitude pair 181.000000,0.000000";
    Keyspace::default().check(lines);
}

#[test]
fn search_results_can_be_stored() {
    let lines = "
            geoadd from 0 0 center 1 0 east 0 2 north   = 3
            geosearchstore to from FROMLONLAT 0 0 BYRADIUS 200 km = 2
            zrange to 0 -1 WITHSCORES                   = [center: 3377699720527872, east: 3377736806566050]
            geosearchstore to from FROMMEMBER center BYBOX 100 900 km STOREDIST COUNT 5 DESC = 2
            zrange to 0 -1                              = [center north]
            georadius from 0 0 300 km STORE other STOREDIST to COUNT 1 DESC = 1
            zrange to 0 -1 WITHSCORES                   = [north: 222.45262064898048]
            zcard other                                 = 0
            georadius from 0 0 200 km WITHDIST          = [[center 0.0003] [east 111.2263]]
            georadiusbymember from east 1 m store from  = 1
            zrange from 0 -1                            = [east]
            georadiusbymember none east 1 m store from  = 0
            zcard from                                  = 0
            geosearchstore to to FROMLONLAT 0 0 BYRADIUS 1 m STORE a = ERR syntax error
            geosearchstore to to FROMLONLAT 0 0 BYRADIUS 1 m WITHDIST = ERR GEOSEARCHSTORE is not compatible with \
                WITHDIST, WITHHASH and WITHCOORD options
            georadius to 0 0 1 m WITHHASH STORE a       = ERR STORE option in GEORADIUS is not compatible with \
                WITHDIST, WITHHASH and WITHCOORD options
            georadius_ro to 0 0 1 m STORE a             = ERR syntax error
            georadius to 0 0 1 m STORE                  = ERR syntax error";
    Keyspace::default().check(lines);
}

#[test]
fn searches_wrap_around_the_antimeridian() {
    let lines = "
            geoadd key 180 0 east -180 0 west 179.99 0 near 179 0 far = 4
            geosearch key FROMLONLAT -179.99 0 BYRADIUS 3 km ASC = [west east near]";
    Keyspace::default().check(lines);
}

#[test]
fn members_in_the_center_cell_are_found_first() {
    let lines = "
            geoadd key 45 65 middle -135 85.05 beyond-the-pole = 2
            georadiusbymember key middle 5009431 m             = [middle beyond-the-pole]
            georadiusbymember key middle 5009431 m COUNT 1 ANY = [middle]
            geoadd city -73.9902 40.7362 north -74.0131 40.7126 south = 2
            georadius city -73.9798 40.7598 10 km              = [south north]";
    Keyspace::default().check(lines);
}
