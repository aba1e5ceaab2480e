"""POST /TABLE/append with `entries`"""

from .sites import KEEP, days_ago, user
from .test_batches import ONCE, has_no_log, statuses


class EntryBatches:
    """test_everywhere.py runs these tests on one node and in clusters."""

    def test_a_batch_of_entries_keeps_each_keys_order_and_answers_by_position(self, site):
        keys = site.keys()
        entries = [{"key": key, "value": f"{number} for {key}"} for number in range(3) for key in keys]
        offsets = site.store_entries(entries, "?keep_for=1d")
        assert len(offsets) == len(entries)
        for key in keys:
            assert site.entries(key) == [
                {"offset": offset, "value": entry["value"]}
                for offset, entry in zip(offsets, entries)
                if entry["key"] == key
            ]
            assert site.summary(key)["keep_for_ms"] == 86_400_000

    def test_an_entry_that_is_refused_stops_no_other_entry_of_its_batch(self, site):
        log, record = site.keys(2)
        site.request(201, "PUT", site.path("key", record), {"value": "no log"})
        result = site.entry_batch(
            [
                {"key": log, "value": "first"},
                {"key": record, "value": "for a record"},
                {"key": log, "value": "too old", "time": days_ago(1)},
                {"key": log, "value": "needs an inbox", "state": "read"},
                {"key": log, "value": "last"},
            ]
        )
        first, *refused, last = result["offsets"]
        assert [statuses(result), refused] == [{"1": 409, "2": 409, "3": 409}, [None] * 3]
        assert site.entries(log) == [{"offset": first, "value": "first"}, {"offset": last, "value": "last"}]

    def test_one_entry_without_the_right_refuses_the_whole_batch(self, site):
        keys = site.keys()
        token = user("writer", write=[f"{site.table}/{key}" for key in keys[:-1]])
        entries = [{"key": key, "value": 1} for key in keys]
        site.entry_batch(entries, status=403, token=token)
        has_no_log(site, keys)
        site.store_entries(entries[:-1], token=token)


class RepeatedBatch:
    """A batch with each kind of entry. At first, only its entries for half of the keys are stored."""

    def __init__(self, site):
        self.site, self.keys = site, site.keys()
        site.set_rules(keep=KEEP)
        kinds = [
            {"value": "imported", "time": days_ago(1), "state": "archived"},
            {"value": "twice"},
            {"value": "twice"},
            {"value": "replaced", "id": "a", "state": "read", "hooks": False},
            {"value": "replacement", "id": "a", "quiet": True},
        ]
        self.entries = [{"key": key, **kind} for kind in kinds for key in self.keys]
        #: Every second entry belongs to every second key.
        self.early_offsets = site.store_entries(self.entries[::2], headers=ONCE)

    def repeat(self):
        """Returns the offsets."""
        site = self.site
        offsets = site.store_entries(self.entries, headers=ONCE)
        assert offsets[::2] == self.early_offsets
        for key in self.keys:
            assert [(entry["state"], entry["value"]) for entry in site.entries(key)] == [
                ("archived", "imported"),
                ("unread", "twice"),
                ("unread", "twice"),
                ("read", "replacement"),
            ]
        for changed in {"value": "another"}, {"state": "read"}, {"time": days_ago(2)}:
            assert statuses(site.entry_batch([self.entries[0] | changed], headers=ONCE)) == {"0": 409}
        return offsets


def check_repeats_at(site, nodes):
    batch = RepeatedBatch(site)
    replies = []
    for node in nodes:
        site.node = node
        replies.append(batch.repeat())
    assert replies == [replies[0]] * len(nodes)


def test_a_repeat_after_a_kill_appends_only_the_entries_that_are_missing(site):
    batch = RepeatedBatch(site)
    site.restart()
    offsets = batch.repeat()
    site.restart()
    assert batch.repeat() == offsets
