"""Generates commands from the grammar that a server publishes in `COMMAND` and `COMMAND DOCS`."""

import dataclasses

from harness import fuzz_values as values

MANY_REPEATS = 300
"""How many times an argument is repeated in a very long command. The number exceeds 255, so that it would
overflow a count that is stored in one byte.
"""


@dataclasses.dataclass
class Spec:
    """The description of one command or subcommand, as the server reports it."""

    name: str
    """The name as the server spells it, such as `get` or `config|set`."""
    flags: list
    group: str
    arguments: list
    """The grammar of the arguments: a tree of dicts that have the fields of `COMMAND DOCS`."""


def discover(node):
    """Lists every command and subcommand of a server, sorted by name. `node` is a `Resp` connection."""
    specs = []

    def add(infos, docs):
        for info in infos:
            doc = _to_dict(docs[info[0].decode()])
            specs.append(Spec(info[0].decode(), info[2], doc["group"].decode(), _argument_tree(doc.get("arguments", []))))
            add(info[9], _to_dict(doc.get("subcommands", [])))

    add(node.call("COMMAND"), _to_dict(node.call("COMMAND", "DOCS")))
    return sorted(specs, key=lambda spec: spec.name)


def _to_dict(flat):
    return {name.decode(): value for name, value in zip(flat[::2], flat[1::2])}


def _argument_tree(arguments):
    return [
        {
            **{field: argument.get(field, b"").decode() for field in ("name", "type", "token")},
            "flags": argument.get("flags", []),
            "arguments": _argument_tree(argument.get("arguments", [])),
        }
        for argument in map(_to_dict, arguments)
    ]


def _tokens(tree):
    """Returns all keywords in an argument tree, such as `NX`. `COMMAND DOCS` calls them tokens."""
    return [token for argument in tree for token in [argument["token"], *_tokens(argument["arguments"])] if token]


@dataclasses.dataclass
class Samples:
    """Valid arguments that only a running cluster can supply."""

    contexts: dict
    """For each string key, the causal context that `VC.GET` returns."""
    payloads: dict
    """The `DUMP` payload of each small key."""
    nodes: list
    """The IDs of the cluster's nodes."""
    settings: list
    """The names of all settings."""


class Generator:
    """Generates commands with the random number generator `rng`. Each command is built according to its
    grammar, and some commands are then mutated so that they violate the grammar.
    """

    def __init__(self, rng, samples):
        self.rng, self.samples = rng, samples
        self.spec, self.edge_probability, self.repeats, self.last_key = None, 0.0, 1, ""
        self.focus_keys = []
        """If this list is not empty, nearly all commands use the keys in it."""

    def command(self, spec):
        """Returns the arguments of one request for `spec`, including the command name."""
        rng = self.rng
        # All repeatable arguments of a command are repeated equally often, so that `numkeys` matches the
        # number of keys, and each key has one weight or stream ID.
        self.spec, self.edge_probability, self.repeats = spec, rng.choice([0, 0.15, 0.3, 0.6]), rng.choice([1, 1, 1, 2, 2, 3, 20])
        if self.edge_probability == 0 and rng.random() < 0.02:
            self.repeats = MANY_REPEATS
        args = self._sequence(spec.arguments)
        while rng.random() < 0.15:
            self._mutate(args)
        return spec.name.split("|") + args

    def key(self, group=None):
        """Returns a random key, usually of a type that the commands in `group`, such as `list`, accept."""
        rng, draw = self.rng, self.rng.random()
        keys = values.keys_for(rng, group)
        if self.focus_keys and draw > 0.05:
            self.last_key = rng.choice(self.focus_keys)
        elif draw > 0.1 or not self.last_key:
            self.last_key = rng.choice(values.UNUSUAL_KEYS if draw < 0.2 else list(keys) if keys and draw > 0.35 else values.ALL_KEYS)
        return self.last_key

    def _sequence(self, grammar):
        args = []
        for argument in grammar:
            is_repeated = "multiple" in argument["flags"]
            if "optional" not in argument["flags"] or self.rng.random() < (0.7 if is_repeated else 0.4):
                args += self._argument(argument)
        return args

    def _argument(self, argument):
        args = [argument["token"]] if argument["token"] else []
        # The grammar does not say whether a keyword must be repeated before each of its values, as in
        # `GET a GET b`, so try both forms.
        repeated_token = args[:] if self.rng.random() < 0.5 and argument["token"] != "WEIGHTS" else []
        for index in range(self.repeats if "multiple" in argument["flags"] else 1):
            args += repeated_token if index else []
            if argument["type"] == "oneof":
                args += self._argument(self.rng.choice(argument["arguments"]))
            elif argument["type"] == "block":
                args += self._sequence(argument["arguments"])
            elif argument["type"] != "pure-token":
                args.append(self._value(argument["name"], argument["type"]))
        return args

    def _value(self, name, kind):
        if kind == "key":
            return self.key(self.spec.group)
        rng, samples = self.rng, self.samples
        is_edge = rng.random() < self.edge_probability
        if name in ("serialized-value", "rows"):
            payload = rng.choice(list(samples.payloads.values()))
            return values.corrupt_payload(rng, payload) if rng.random() < 0.6 else payload
        if name == "context":
            context = samples.contexts.get(self.last_key, b"")
            return rng.choice([context[:-1], context + b"A", samples.contexts["siblings"]] if is_edge else [context, b""])
        pools = {
            "numkeys": ([self.repeats], values.INTEGERS[1]),
            "parameter": (samples.settings, values.PATTERNS[1]),
            **dict.fromkeys(["node", "node-id"], (samples.nodes, values.STRINGS[1])),
        }
        pool = values.BY_COMMAND.get((self.spec.name, name)) or values.BY_COMMAND.get((self.spec.group, name))
        pool = pool or pools.get(name) or values.BY_NAME.get(name)
        ordinary, edges = pool or values.BY_TYPE.get(kind, values.STRINGS)
        return rng.choice(edges if is_edge else ordinary)

    def _mutate(self, args):
        """Violates the grammar: drops, repeats, moves, inserts or replaces arguments."""
        rng = self.rng
        index, other = rng.randint(0, len(args)), rng.randint(0, len(args))
        keywords = _tokens(self.spec.arguments) or ["NX"]
        pool = rng.choice([keywords] * 3 + [values.INTEGERS[1], values.DOUBLES[1], values.STRINGS[1], values.ALL_KEYS])
        match rng.randrange(6):
            case 0:
                del args[index:]
            case 1:
                del args[index : index + 1]
            case 2:
                args += args[index : index + 3]
            case 3:
                args[index:index] = [args.pop(other)] if other < len(args) else []
            case 4:
                args.insert(index, rng.choice(pool))
            case _:
                args[index : index + 1] = [rng.choice(pool)]
