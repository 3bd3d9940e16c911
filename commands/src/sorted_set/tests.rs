//! Tests of the sorted set commands: examples with the replies that Redis gives, and a property test of
//! ranges by score.

use proptest::prelude::*;

use crate::testing::{Keyspace, format_reply, run};

#[test]
fn replies_match_redis() {
    let lines = "
        zrandmember key                      = nil
        zrandmember key 3                    = []
        zpopmin key                          = []
        zadd key 1 a 2 b 2 c inf d           = 4
        zadd key XX CH 3 b 9 e               = 1
        zadd key NX INCR 1 a                 = nil
        zadd key GT INCR 1 a                 = 2
        zincrby key -inf d                   = ERR resulting score is not a number (NaN)
        zadd key NX GT 1 a                   = ERR GT, LT, and/or NX options at the same time are not compatible
        zrange key 0 -1 WITHSCORES           = [a: 2, c: 2, b: 3, d: inf]
        zrange key (2 +inf BYSCORE LIMIT 1 5 = [d]
        zrevrangebyscore key inf 2 LIMIT 1 2 = [b c]
        zcount key 2 (3                      = 2
        zscore key x                         = nil
        zrank key b                          = 2
        zrank key b WITHSCORE                = [2 3]
        zrevrank key b withscore             = [1 3]
        zrank key x                          = nil
        zrank key x WITHSCORE                = nil array
        zrank key b WITHSCORES               = ERR syntax error
        zrevrank key b WITHSCORE x           = ERR wrong number of arguments for 'zrevrank' command
        zrandmember key 9 WITHSCORE          = ERR syntax error
        zrandmember key x                    = ERR value is not an integer or out of range
        zrandmember key -9223372036854775807 WITHSCORES = ERR value is out of range
        zpopmin key                          = [a 2]
        zpopmax key 2                        = [d: inf, b: 3]
        zremrangebyrank key 0 -1             = 1
        zcard key                            = 0
        hset key a 1                         = 1
        zcard key                            = WRONGTYPE Operation against a key holding the wrong kind of value";
    Keyspace::default().check(lines);
}

proptest! {
    #[test]
    fn ranges_by_score_select_the_same_members_as_filtering_a_sorted_vec(
        scores in prop::collection::vec(-5i32..5, 0..80), min in -6i32..6, max in -6i32..6, is_exclusive: bool,
    ) {
        let mut keys = Keyspace::default();
        let mut members: Vec<(i32, String)> =
            scores.iter().enumerate().map(|(at, score)| (*score, format!("m{at}"))).collect();
        for (score, name) in &members {
            keys.query(&format!("zadd key {score} {name}"));
        }
        members.sort();
        let prefix = if is_exclusive { "(" } else { "" };
        members.retain(|(score, _)| (min..=max).contains(score) && !(is_exclusive && *score == min));
        let mut names: Vec<&str> = members.iter().map(|(_, name)| name.as_str()).collect();
        let range = format!("{prefix}{min} {max}");
        prop_assert_eq!(keys.query(&format!("zrangebyscore key {range}")), format!("[{}]", names.join(" ")));
        names.reverse();
        let reversed = format!("zrevrangebyscore key {max} {prefix}{min}");
        prop_assert_eq!(keys.query(&reversed), format!("[{}]", names.join(" ")));
        prop_assert_eq!(keys.query(&format!("zremrangebyscore key {range}")), names.len().to_string());
        prop_assert_eq!(keys.query("zcard key"), (scores.len() - names.len()).to_string());
    }
}

#[test]
fn a_range_by_name_ignores_a_member_with_another_score_that_was_just_removed() {
    let mut keys = Keyspace::default();
    keys.check("zadd key 0 x 0 y 0 z 1 a = 4");
    let mut view = keys.key_view(b"key");
    let replies =
        ["zrem a", "zlexcount - [m", "zlexcount [m +"].map(|line| format_reply(run(&mut view, line)));
    assert_eq!(replies, ["1", "0", "3"]);
}
