//! Tests of the JSON commands and of their limits.

use proptest::prelude::*;

use crate::testing::Keyspace;

#[test]
fn paths_in_the_redis_dialect_select_and_change_values() {
    Keyspace::default().check(
        r#"
        json.set d $ {"z":{"a":[1,2]},"a":[{"n":"foo","p":1.5},{"n":"bar","p":3}],"1-x":true} = OK
        json.get d 1-x = true
        json.get d $.a[?(@.n=~"^f"&&@.p<1.6)].p = [1.5]
        json.get d $.a[?(@.p>$.z.a[1])].['n'] = ["bar"]
        json.get d .z.a[-1] $..p = {".z.a[-1]":[2],"$..p":[1.5,3]}
        json.get d INDENT _ NEWLINE / z = {/_"a":[/__1,/__2/_]/}
        json.numincrby d $.a[*].* 1 = [null,2.5,null,4]
        json.arrinsert d $..a 3 0 = ERR index out of bounds
        json.set d $.z.b 1 XX = nil
        json.set d $.z.b 1 NX = OK
        json.del d $..a[0,0] = 2
        json.merge d $ {"a":null,"z":{"c":{"d":null}}} = OK
        json.get d = {"z":{"a":[2],"b":1,"c":{}},"1-x":true}
        json.del d $..* = 2"#,
    );
}

#[test]
fn a_short_command_cannot_use_unbounded_memory() {
    let mut keys = Keyspace::default();
    let deep = format!("{}{}0{}", "[".repeat(100), "0,".repeat(10_000), "]".repeat(100));
    assert_eq!(keys.query(&format!("json.set d $ {deep}")), "OK");
    for (command, reason) in [
        (format!("json.get d ${}", "..*".repeat(20)), "too complex"),
        (format!("json.get d ${}", "[0,0]".repeat(60)), "too complex"),
        ("json.get d $..[?$[0]!=$[0]][0,0]".into(), "too complex"),
        ("json.get d $..[?match(@,'.{999}')]".into(), "too complex"),
        ("json.get d $..[?match(@,@)]".into(), "too complex"),
        ("json.get d $..[?$..[?$..a]]".into(), "too complex"),
        (format!("json.get d $[?{}@{}]", "(".repeat(999), ")".repeat(999)), "too deeply"),
        (format!("json.get d INDENT {}", "x".repeat(9_999)), "too large"),
        (format!("json.set d $..* {deep}"), "at most"),
        (format!("json.set d ${} {deep}", "[0]".repeat(50)), "at most"),
    ] {
        assert!(keys.query(&command).contains(reason), "{command:.40}");
    }
}

proptest! {
#[test]
fn no_path_causes_a_panic(path in r#"(\$|\.|\[|\]|\(|\)|\?|@|\*|=~|==|&&|a|é|-?1|,|:|"|'|\\){0,14}"#) {
let mut keys = Keyspace::default();
keys.query(r#"json.set d $ {"a":[1,{"a":2}]}"#);
let _ = keys.run(b"json.set", &[b"d", path.as_bytes(), b"1"]);
}
}
