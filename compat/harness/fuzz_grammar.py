"""Generates commands from the grammar that a server publishes in `COMMAND` and `COMMAND DOCS`.

The value of each argument is drawn from a *pool* in fuzz_values.py. A pool is a pair of lists: index 0 has
ordinary values, and index 1 has edge cases.
"""

import dataclasses

from harness import fuzz_values as values

MANY_REPEATS = 300
"""How many times an argument is repeated in a very long command. The number exceeds 255, so that it would
overflow a count that is stored in one byte.
"""

DISRUPTIVE_COMMANDS = {"shutdown", "client|pause", "save", "bgsave", "migrate"}
"""These commands stop or pause the node, or connect to the host that they name."""


@dataclasses.dataclass
class Spec:
    """The description of one command or subcommand, as the server reports it."""

    name: str
    """The name as the server spells it, such as `get` or `config|set`."""
    flags: list
    """The flags that `COMMAND` reports, such as `write` or `admin`."""
    group: str
    """The command group that `COMMAND DOCS` reports, such as `list` or `stream`."""
    arguments: list
    """The grammar of the arguments: a tree of dicts that have the fields of `COMMAND DOCS`."""


def discover_commands(node):
    """Lists every command and subcommand of a server, sorted by name. `node` is a `Resp` connection."""
    specs = []

    def add_specs(infos, docs):
        for info in infos:
            doc = _pairs_to_dict(docs[info[0].decode()])
            specs.append(Spec(info[0].decode(), info[2], doc["group"].decode(), _argument_tree(doc.get("arguments", []))))
            add_specs(info[9], _pairs_to_dict(doc.get("subcommands", [])))

    add_specs(node.call("COMMAND"), _pairs_to_dict(node.call("COMMAND", "DOCS")))
    return sorted((spec for spec in specs if spec.name not in DISRUPTIVE_COMMANDS), key=lambda spec: spec.name)


def _pairs_to_dict(names_and_values):
    """Converts a list of alternating names and values to a dict."""
    return {name.decode(): value for name, value in zip(names_and_values[::2], names_and_values[1::2])}


def _argument_tree(arguments):
    """Converts the nested argument descriptions of `COMMAND DOCS` to a tree of dicts."""
    return [
        {
            **{field: argument.get(field, b"").decode() for field in ("name", "type", "token")},
            "flags": argument.get("flags", []),
            "arguments": _argument_tree(argument.get("arguments", [])),
        }
        for argument in map(_pairs_to_dict, arguments)
    ]


def _keywords(tree):
    """Returns all keywords in an argument tree, such as `NX`. `COMMAND DOCS` calls them tokens."""
    return [token for argument in tree for token in [argument["token"], *_keywords(argument["arguments"])] if token]


@dataclasses.dataclass
class Samples:
    """Valid arguments that only a running cluster can supply."""

    contexts: dict
    """For each of the fuzzer's string keys, the causal context that `VC.GET` returns."""
    payloads: dict
    """The `DUMP` payload of each of the fuzzer's keys that has a small value."""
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
        self.spec, self.edge_case_probability, self.repeat_count, self.last_key = None, 0.0, 1, ""
        self.focus_keys = []
        """If this list is not empty, nearly all commands use the keys in it."""

    def command(self, spec):
        """Returns the arguments of one request for `spec`, including the command name."""
        rng = self.rng
        self.spec, self.edge_case_probability = spec, rng.choice([0, 0.15, 0.3, 0.6])
        # All repeatable arguments of a command are repeated equally often, so that `numkeys` matches the
        # number of keys, and each key has one weight or stream ID.
        self.repeat_count = rng.choice([1, 1, 1, 2, 2, 3, 20])
        if self.edge_case_probability == 0 and rng.random() < 0.02:
            self.repeat_count = MANY_REPEATS
        args = self._generate_arguments(spec.arguments)
        while rng.random() < 0.15:
            self._mutate(args)
        return spec.name.split("|") + args

    def key(self, group=None):
        """Returns a random key. Its type usually suits the commands in `group`, such as `list`. Sometimes the
        key is an unusual one, or the same as in the previous call.
        """
        rng, random_fraction = self.rng, self.rng.random()
        group_keys = values.keys_for(rng, group)
        if self.focus_keys and random_fraction > 0.05:
            self.last_key = rng.choice(self.focus_keys)
        elif random_fraction > 0.1 or not self.last_key:
            usual_keys = list(group_keys) if group_keys and random_fraction > 0.35 else values.ALL_KEYS
            self.last_key = rng.choice(values.UNUSUAL_KEYS if random_fraction < 0.2 else usual_keys)
        return self.last_key

    def _generate_arguments(self, grammar):
        """Generates the required arguments in `grammar`, and a random subset of the optional ones."""
        args = []
        for argument in grammar:
            is_repeatable = "multiple" in argument["flags"]
            if "optional" not in argument["flags"] or self.rng.random() < (0.7 if is_repeatable else 0.4):
                args += self._generate_argument(argument)
        return args

    def _generate_argument(self, argument):
        args = [argument["token"]] if argument["token"] else []
        # The grammar does not say whether a keyword must be repeated before each of its values, as in
        # `GET a GET b`, so choose one of the two forms at random.
        repeated_keyword = args[:] if self.rng.random() < 0.5 and argument["token"] != "WEIGHTS" else []
        for index in range(self.repeat_count if "multiple" in argument["flags"] else 1):
            args += repeated_keyword if index else []
            if argument["type"] == "oneof":
                args += self._generate_argument(self.rng.choice(argument["arguments"]))
            elif argument["type"] == "block":
                args += self._generate_arguments(argument["arguments"])
            elif argument["type"] != "pure-token":
                args.append(self._generate_value(argument["name"], argument["type"]))
        return args

    def _generate_value(self, name, argument_type):
        """Generates a value for an argument, given its name and its type in `COMMAND DOCS`."""
        if argument_type == "key":
            return self.key(self.spec.group)
        rng, samples = self.rng, self.samples
        is_edge_case = rng.random() < self.edge_case_probability
        if name in ("serialized-value", "rows"):
            payload = rng.choice(list(samples.payloads.values()))
            return values.corrupt_payload(rng, payload) if rng.random() < 0.6 else payload
        if name == "context":
            context = samples.contexts.get(self.last_key, b"")
            return rng.choice([context[:-1], context + b"A", samples.contexts["siblings"]] if is_edge_case else [context, b""])
        dynamic_pools = {
            "numkeys": ([self.repeat_count], values.INTEGERS[1]),
            "parameter": (samples.settings, values.PATTERNS[1]),
            **dict.fromkeys(["node", "node-id"], (samples.nodes, values.STRINGS[1])),
        }
        pool = values.BY_COMMAND.get((self.spec.name, name)) or values.BY_COMMAND.get((self.spec.group, name))
        pool = pool or dynamic_pools.get(name) or values.BY_NAME.get(name)
        ordinary_values, edge_cases = pool or values.BY_TYPE.get(argument_type, values.STRINGS)
        return rng.choice(edge_cases if is_edge_case else ordinary_values)

    def _mutate(self, args):
        """Violates the grammar: drops, repeats, moves, inserts or replaces arguments."""
        rng = self.rng
        index, source_index = rng.randint(0, len(args)), rng.randint(0, len(args))
        keywords = _keywords(self.spec.arguments) or ["NX"]
        candidates = rng.choice([keywords] * 3 + [values.INTEGERS[1], values.DOUBLES[1], values.STRINGS[1], values.ALL_KEYS])
        match rng.randrange(6):
            case 0:
                del args[index:]
            case 1:
                del args[index : index + 1]
            case 2:
                args += args[index : index + 3]
            case 3:
                args[index:index] = [args.pop(source_index)] if source_index < len(args) else []
            case 4:
                args.insert(index, rng.choice(candidates))
            case _:
                args[index : index + 1] = [rng.choice(candidates)]
