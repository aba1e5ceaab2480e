"""Hashes, sets and sorted sets for the loops that end a node: a command at random, and what it makes of a value.

A value is a dictionary from a member's name to (value, end) in a hash, to its score in a sorted set, and to None in a
set. A key's name ends with its kind.
"""

KINDS = ["hash", "set", "ranking"]
# In the year 2096: no field with this end expires during a run.
FAR_MS = 4_000_000_000_000
NEVER = -1

# Reads a value. A field whose name begins with "brief" is about to expire: it is left out, unless it has lost its end.
READ = """
local kind, found = redis.call('TYPE', KEYS[1]).ok, {}
if kind == 'set' then return redis.call('SMEMBERS', KEYS[1]) end
if kind == 'zset' then return redis.call('ZRANGE', KEYS[1], 0, -1, 'WITHSCORES') end
for _, name in ipairs(redis.call('HKEYS', KEYS[1])) do
    local ends = redis.call('HPEXPIRETIME', KEYS[1], 'FIELDS', 1, name)[1]
    if name:sub(1, 5) ~= 'brief' or ends == -1 then
        found[#found + 1] = {name, redis.call('HGET', KEYS[1], name), ends}
    end
end
return found
"""
BRIEF = """redis.call('HSET', KEYS[1], ARGV[1], 'soon gone')
return redis.call('HPEXPIRE', KEYS[1], ARGV[2], 'FIELDS', 1, ARGV[1])"""
# Runs the commands of a JSON array, then loops or allocates for a while, or fails. Its writes stay in each case.
SCRIPT = """
for _, words in ipairs(cjson.decode(ARGV[1])) do redis.call(unpack(words)) end
local kept = {}
if ARGV[2] == 'loop' then for _ = 1, 200000 do end end
if ARGV[2] == 'allocate' then for place = 1, 20 do kept[place] = string.rep('x', 10000 + place) end end
if ARGV[2] == 'fail' then error('on purpose') end
"""
ENDINGS = ["end", "loop", "allocate", "fail"]


def change(random, key, have):
    """The arguments of a command that succeeds, and the value afterwards. Some make a value so large that it has pages."""
    names = [f"m{number}" for number in random.sample(range(400), random.choice([1, 1, 2, 5, 150]))]
    number = random.randrange(1 << 30)
    kind = key.rsplit(":", 1)[1]
    if random.random() < 0.35:
        verb = {"hash": "HDEL", "set": "SREM", "ranking": "ZREM"}[kind]
        return [verb, key, *names], {name: one for name, one in have.items() if name not in names}
    if kind == "set":
        return ["SADD", key, *names], {**have, **dict.fromkeys(names)}
    if kind == "ranking":
        return ["ZADD", key, *(argument for name in names for argument in (number, name))], {
            **have,
            **dict.fromkeys(names, number),
        }
    choice = random.randrange(5)
    if choice == 0:
        return ["EVAL", BRIEF, 1, key, f"brief{number % 5}", random.choice([1, 5, 100])], have
    if choice < 3:
        end = FAR_MS + number if choice == 1 else NEVER
        head = ["HPEXPIREAT", key, end] if choice == 1 else ["HPERSIST", key]
        return [*head, "FIELDS", len(names), *names], {**have, **{n: (have[n][0], end) for n in names if n in have}}
    value = str(number) * (80 if len(names) == 2 else 1)
    return ["HSET", key, *(argument for name in names for argument in (name, value))], {
        **have,
        **dict.fromkeys(names, (value, NEVER)),
    }


def read(execute, key):
    """`execute` takes a command's arguments and returns text, numbers and lists."""
    found = execute("EVAL", READ, 1, key)
    if key.endswith("hash"):
        return {name: (value, end) for name, value, end in found}
    return dict.fromkeys(found) if key.endswith("set") else dict(zip(found[::2], map(int, found[1::2])))
