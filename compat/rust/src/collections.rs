//! The `collections` test case: hashes, sets, sorted sets and lists. The case tests each client library's
//! typed methods and reply conversions, so it is written separately for each library, and does not use
//! [`crate::adapter::Adapter`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::num::NonZeroUsize;
use std::pin::pin;

use fred::clients::Client;
use fred::interfaces::{HashesInterface, KeysInterface, ListInterface, SetsInterface, SortedSetsInterface};
use fred::types::Value;
use fred::types::lists::LMoveDirection;
use fred::types::scan::Scanner;
use fred::types::sorted_sets::{ZRange, ZRangeBound, ZRangeKind};
use futures_util::StreamExt;
use redis::{AsyncCommands, Commands, Direction, LposOptions, ValueType};

use crate::job::Job;

type CaseResult = Result<(), String>;

/// Returns the keys of the test case: one hash, two sets, two sorted sets and two lists.
fn keys(job: &Job) -> [String; 7] {
    ["hash", "set", "set2", "zset", "zset2", "list", "list2"].map(|name| job.key("collections", name))
}

/// Converts a client library's error to its message.
fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Fails unless the reply equals `expected`. The client library converts the reply to the type of `expected`.
fn expect_eq<T: Debug + PartialEq, E: ToString>(reply: Result<T, E>, expected: T, label: &str) -> CaseResult {
    let reply = reply.map_err(|error| format!("{label}: {}", error.to_string()))?;
    if reply == expected { Ok(()) } else { Err(format!("{label}: expected {expected:?}, got {reply:?}")) }
}

/// Fails unless the reply is a WRONGTYPE error.
fn expect_wrong_type<E: ToString>(reply: Result<Option<i32>, E>) -> CaseResult {
    match reply.map_err(text) {
        Err(error) if error.contains("WRONGTYPE") => Ok(()),
        other => Err(format!("expected a WRONGTYPE error, got {other:?}")),
    }
}

/// Defines the test case for redis-rs, as the function `$name`.
///
/// `$commands` is the trait that has the command methods, and `$next` is the method that advances a scan
/// iterator. `$wait` is `.await` for an async connection, and empty for a blocking one.
macro_rules! redis_rs {
    ($name:ident, $commands:ident, $next:ident; $($wait:tt)*) => {
        pub async fn $name<C: $commands>(c: &mut C, job: &Job) -> CaseResult {
            let all = keys(job);
            let [hash, set, set2, zset, zset2, list, list2] = &all;

            expect_eq(c.hset_multiple(hash, &[(1, 10), (2, 20), (3, 30)]) $($wait)*, (), "HMSET")?;
            expect_eq(c.hset(hash, 4, 40) $($wait)*, 1, "HSET")?;
            expect_eq(c.hget(hash, 2) $($wait)*, Some(20), "HGET")?;
            expect_eq(c.hget(hash, 9) $($wait)*, None::<i32>, "HGET of a missing field")?;
            expect_eq(c.hmget(hash, &[1, 9, 3]) $($wait)*, vec![Some(10), None, Some(30)], "HMGET")?;
            expect_eq(c.hincr(hash, 2, 5) $($wait)*, 25, "HINCRBY")?;
            expect_eq(c.hincr(hash, 4, 0.5) $($wait)*, 40.5, "HINCRBYFLOAT")?;
            expect_eq(c.hdel(hash, &[3, 4, 9]) $($wait)*, 2, "HDEL")?;
            expect_eq(c.hlen(hash) $($wait)*, 2, "HLEN")?;
            expect_eq(c.hgetall(hash) $($wait)*, BTreeMap::from([(1, 10), (2, 25)]), "HGETALL")?;
            {
                let mut pairs = c.hscan(hash) $($wait)*.map_err(text)?;
                let mut found = BTreeSet::<(i32, i32)>::new();
                while let Some(pair) = pairs.$next() $($wait)* {
                    found.insert(pair.map_err(text)?);
                }
                expect_eq(Ok::<_, String>(found), BTreeSet::from([(1, 10), (2, 25)]), "HSCAN")?;
            }

            expect_eq(c.sadd(set, &[1, 2, 3]) $($wait)*, 3, "SADD")?;
            expect_eq(c.smembers(set) $($wait)*, BTreeSet::from([1, 2, 3]), "SMEMBERS")?;
            expect_eq(c.sismember(set, 1) $($wait)*, true, "SISMEMBER")?;
            expect_eq(c.srem(set, &[1, 9]) $($wait)*, 1, "SREM")?;
            expect_eq(c.sismember(set, 1) $($wait)*, false, "SISMEMBER after SREM")?;
            expect_eq(c.sadd(set2, &[3, 4]) $($wait)*, 2, "SADD")?;
            expect_eq(c.sinter(&[set, set2]) $($wait)*, vec![3], "SINTER")?;
            {
                let mut members = c.sscan(set) $($wait)*.map_err(text)?;
                let mut found = BTreeSet::<i32>::new();
                while let Some(member) = members.$next() $($wait)* {
                    found.insert(member.map_err(text)?);
                }
                expect_eq(Ok::<_, String>(found), BTreeSet::from([2, 3]), "SSCAN")?;
            }
            expect_eq(c.spop(set2) $($wait)*.map(|member: i32| member == 3 || member == 4), true, "SPOP")?;
            expect_eq(c.scard(set2) $($wait)*, 1, "SCARD")?;

            expect_eq(c.zadd_multiple(zset, &[(1.0, 1), (2.0, 2), (3.5, 3)]) $($wait)*, 3, "ZADD")?;
            let scores = vec![(1, 1.0), (2, 2.0), (3, 3.5)];
            expect_eq(c.zrange_withscores(zset, 0, -1) $($wait)*, scores, "ZRANGE WITHSCORES")?;
            expect_eq(c.zrangebyscore(zset, "(1", "+inf") $($wait)*, vec![2, 3], "ZRANGEBYSCORE")?;
            expect_eq(c.zincr(zset, 1, 0.5) $($wait)*, 1.5, "ZINCRBY")?;
            expect_eq(c.zscore(zset, 1) $($wait)*, Some(1.5), "ZSCORE")?;
            expect_eq(c.zrank(zset, 3) $($wait)*, Some(2), "ZRANK")?;
            expect_eq(c.zrank(zset, 9) $($wait)*, None::<i32>, "ZRANK of a missing member")?;
            expect_eq(c.zadd(zset2, 1, 10) $($wait)*, 1, "ZADD")?;
            expect_eq(c.zunionstore_weights(zset2, &[(zset, 2), (zset2, 1)]) $($wait)*, 3, "ZUNIONSTORE")?;
            expect_eq(c.zscore(zset2, 1) $($wait)*, 13.0, "ZSCORE after ZUNIONSTORE")?;
            expect_eq(c.zpopmin(zset, 1) $($wait)*, vec![(1, 1.5)], "ZPOPMIN")?;

            expect_eq(c.rpush(list, &[2, 3, 4]) $($wait)*, 3, "RPUSH")?;
            expect_eq(c.lpush(list, 1) $($wait)*, 4, "LPUSH")?;
            expect_eq(c.lrange(list, 0, -1) $($wait)*, vec![1, 2, 3, 4], "LRANGE")?;
            expect_eq(c.lindex(list, -1) $($wait)*, 4, "LINDEX")?;
            expect_eq(c.lpos(list, 3, LposOptions::default()) $($wait)*, Some(2), "LPOS")?;
            expect_eq(c.lpop(list, NonZeroUsize::new(2)) $($wait)*, vec![1, 2], "LPOP with a count")?;
            expect_eq(c.rpush(list, &[5, 6]) $($wait)*, 4, "RPUSH")?;
            expect_eq(c.rpop(list, None) $($wait)*, 6, "RPOP")?;
            expect_eq(c.ltrim(list, 1, -1) $($wait)*, (), "LTRIM")?;
            expect_eq(c.lmove(list, list2, Direction::Left, Direction::Right) $($wait)*, 4, "LMOVE")?;
            expect_eq(c.llen(list) $($wait)*, 1, "LLEN")?;

            expect_eq(c.key_type(hash) $($wait)*, ValueType::Hash, "TYPE")?;
            expect_eq(c.key_type(set) $($wait)*, ValueType::Set, "TYPE")?;
            expect_eq(c.key_type(zset) $($wait)*, ValueType::ZSet, "TYPE")?;
            expect_eq(c.key_type(list) $($wait)*, ValueType::List, "TYPE")?;
            expect_eq(c.expire(hash, 100) $($wait)*, true, "EXPIRE")?;
            expect_eq(c.ttl(hash) $($wait)*.map(|ttl: i32| (98..=100).contains(&ttl)), true, "TTL")?;
            expect_wrong_type(c.get(hash) $($wait)*)?;
            expect_eq(c.rpop(list, None) $($wait)*, 5, "RPOP of the last element")?;
            expect_eq(c.exists(list) $($wait)*, false, "EXISTS of an emptied list")?;
            expect_eq(c.del(&all) $($wait)*, 6, "DEL")
        }
    };
}

redis_rs!(blocking, Commands, next;);
redis_rs!(asynchronous, AsyncCommands, next_item; .await);

/// Runs the test case with the client library fred.
pub async fn fred(c: &Client, job: &Job) -> CaseResult {
    let all = keys(job);
    let [hash, set, set2, zset, zset2, list, list2] = &all;

    expect_eq(c.hset(hash, [(1, 10), (2, 20), (3, 30)]).await, 3, "HSET")?;
    expect_eq(c.hget(hash, 2).await, Some(20), "HGET")?;
    expect_eq(c.hget(hash, 9).await, None::<i32>, "HGET of a missing field")?;
    expect_eq(c.hmget(hash, vec![1, 9, 3]).await, vec![Some(10), None, Some(30)], "HMGET")?;
    expect_eq(c.hincrby(hash, 2, 5).await, 25, "HINCRBY")?;
    expect_eq(c.hincrbyfloat(hash, 3, 0.5).await, 30.5, "HINCRBYFLOAT")?;
    expect_eq(c.hdel(hash, vec![3, 9]).await, 1, "HDEL")?;
    expect_eq(c.hlen(hash).await, 2, "HLEN")?;
    expect_eq(c.hgetall(hash).await, BTreeMap::from([(1, 10), (2, 25)]), "HGETALL")?;
    let page = pin!(c.hscan(hash, "*", Some(100))).next().await.ok_or("HSCAN returned no page")?;
    let found = page.map(|mut page| page.take_results().map_or(Value::Null, Value::Map));
    expect_eq(found.and_then(Value::convert), BTreeMap::from([(1, 10), (2, 25)]), "HSCAN")?;

    expect_eq(c.sadd(set, vec![1, 2, 3]).await, 3, "SADD")?;
    expect_eq(c.smembers(set).await, BTreeSet::from([1, 2, 3]), "SMEMBERS")?;
    expect_eq(c.sismember(set, 1).await, true, "SISMEMBER")?;
    expect_eq(c.srem(set, vec![1, 9]).await, 1, "SREM")?;
    expect_eq(c.sismember(set, 1).await, false, "SISMEMBER after SREM")?;
    expect_eq(c.sadd(set2, vec![3, 4]).await, 2, "SADD")?;
    expect_eq(c.sinter(vec![set, set2]).await, vec![3], "SINTER")?;
    let page = pin!(c.sscan(set, "*", Some(100))).next().await.ok_or("SSCAN returned no page")?;
    let found = page.map(|mut page| page.take_results().map_or(Value::Null, Value::Array));
    expect_eq(found.and_then(Value::convert), BTreeSet::from([2, 3]), "SSCAN")?;
    expect_eq(c.spop(set2, None).await.map(|member: i32| member == 3 || member == 4), true, "SPOP")?;
    expect_eq(c.scard(set2).await, 1, "SCARD")?;

    let scores = vec![(1.0, 1), (2.0, 2), (3.5, 3)];
    expect_eq(c.zadd(zset, None, None, false, false, scores).await, 3, "ZADD")?;
    let scores = vec![(1, 1.0), (2, 2.0), (3, 3.5)];
    expect_eq(c.zrange(zset, 0_i64, -1_i64, None, false, None, true).await, scores, "ZRANGE WITHSCORES")?;
    let exclusive_min = ZRange { kind: ZRangeKind::Exclusive, range: ZRangeBound::Score(1.0) };
    expect_eq(c.zrangebyscore(zset, exclusive_min, "+inf", false, None).await, vec![2, 3], "ZRANGEBYSCORE")?;
    expect_eq(c.zincrby(zset, 0.5, 1).await, 1.5, "ZINCRBY")?;
    expect_eq(c.zscore(zset, 1).await, Some(1.5), "ZSCORE")?;
    expect_eq(c.zrank(zset, 3, false).await, Some(2), "ZRANK")?;
    expect_eq(c.zrank(zset, 9, false).await, None::<i32>, "ZRANK of a missing member")?;
    expect_eq(c.zadd(zset2, None, None, false, false, (10.0, 1)).await, 1, "ZADD")?;
    expect_eq(c.zunionstore(zset2, vec![zset, zset2], vec![2.0, 1.0], None).await, 3, "ZUNIONSTORE")?;
    expect_eq(c.zscore(zset2, 1).await, 13.0, "ZSCORE after ZUNIONSTORE")?;
    expect_eq(c.zpopmin(zset, Some(1)).await, vec![(1, 1.5)], "ZPOPMIN")?;

    expect_eq(c.rpush(list, vec![2, 3, 4]).await, 3, "RPUSH")?;
    expect_eq(c.lpush(list, 1).await, 4, "LPUSH")?;
    expect_eq(c.lrange(list, 0, -1).await, vec![1, 2, 3, 4], "LRANGE")?;
    expect_eq(c.lindex(list, -1).await, 4, "LINDEX")?;
    expect_eq(c.lpos(list, 3, None, None, None).await, Some(2), "LPOS")?;
    expect_eq(c.lpop(list, Some(2)).await, vec![1, 2], "LPOP with a count")?;
    expect_eq(c.rpush(list, vec![5, 6]).await, 4, "RPUSH")?;
    expect_eq(c.rpop(list, None).await, 6, "RPOP")?;
    expect_eq(c.ltrim(list, 1, -1).await, (), "LTRIM")?;
    expect_eq(c.lmove(list, list2, LMoveDirection::Left, LMoveDirection::Right).await, 4, "LMOVE")?;
    expect_eq(c.llen(list).await, 1, "LLEN")?;

    for (key, kind) in [(hash, "hash"), (set, "set"), (zset, "zset"), (list, "list")] {
        expect_eq(c.r#type(key).await, kind.to_owned(), "TYPE")?;
    }
    expect_eq(c.expire(hash, 100, None).await, true, "EXPIRE")?;
    expect_eq(c.ttl(hash).await.map(|ttl: i32| (98..=100).contains(&ttl)), true, "TTL")?;
    expect_wrong_type(c.get(hash).await)?;
    expect_eq(c.rpop(list, None).await, 5, "RPOP of the last element")?;
    expect_eq(c.exists(list).await, false, "EXISTS of an emptied list")?;
    expect_eq(c.del(all.to_vec()).await, 6, "DEL")
}
