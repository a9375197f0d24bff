"""The report tells what has happened to the sites, and blames the right thing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.runs.rows import EndRow, EventRow, MissingModelRow, SegmentRow
from flwr_gossip.tools.report import page, read_all
from flwr_gossip.tools.report.charts import draw
from flwr_gossip.tools.report.faults import failures
from flwr_gossip.tools.report.story import MAX_LANES, story_of
from flwr_gossip.tools.report.verdicts import outlier_nodes, problems
from support.report_pages import (
    HOSTILE,
    parsed,
    rows_of,
    write_eventful,
    write_fedavg,
    write_on_network,
)
from support.run_samples import sample_config, write_sample


@pytest.fixture(scope="module")
def eventful(tmp_path_factory):
    return read_all([write_eventful(tmp_path_factory.mktemp("runs") / "run")])[0]


def reading_of(folder, rows, nodes=4):
    return read_all([write_sample(folder, sample_config(nodes, 6, None), rows)])[0]


@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_the_first_screen_mentions_the_events_and_the_list_has_their_times(eventful):
    tree = parsed(page([eventful]))
    (verdict,) = (one for one in tree.all("div") if "verdict" in one.attributes.get("class", ""))
    assert (
        "The run had 1 outage (5 min), 1 resume (1 min 40 s) and 1 pause (1 min). Graz was "
        "absent in rounds 70 to 79; Porto joined in round 51; Lyon was removed in round 91."
    ) in verdict.words()
    tables = {
        one.inside[0].words(): rows_of(one) for one in tree.all("details") if one.all("tbody")
    }
    assert [(row[0][-8:], row[1], row[3].partition(":")[0]) for row in tables["Events"]] == [
        ("12:03:20", "round 21", "The coordinator could not reach the nodes"),
        ("12:11:40", "round 41", "No ServerApp ran, until a new one resumed the run"),
        ("12:15:00", "round 51", "Porto joined"),
        ("12:16:30", "round 60", "Oslo and Bern paused"),
        ("12:19:20", "rounds 70 to 79", "Graz was absent"),
        (
            "12:21:30",
            "rounds 84 to 86",
            "The links between Bern and Oslo, Graz and Lyon lost models",
        ),
        ("12:22:40", "round 91", "Lyon was removed"),
    ]
    assert tables["Shares of the training"][2][1:] == ["19.0 %", "23.0 %", "too little"]


def test_each_lane_has_its_own_episodes_at_their_times(eventful):
    timeline = story_of(eventful)
    lanes = {timeline.name(node): dict(timeline.lane(node)) for node in (None, *timeline.nodes())}
    whole = {"present": "M0 0h1000"}  # 1,465 s
    assert lanes == {
        "coordinator": whole | {"outage": "M137 0h205", "resume": "M478 0h68"},
        "0: Oslo": whole | {"pause": "M676 0h40"},
        "1: Bern": whole | {"pause": "M676 0h40", "link": "M881 0h27"},
        "2: Graz": whole | {"absence": "M792 0h61"},
        "3: Lyon": {"present": "M0 0h928", "removal": "M928 0h5"},
        "4: Porto": {"present": "M614 0h386", "join": "M614 0h5"},
    }


def test_the_curve_has_the_rounds_before_the_resume_and_marks_the_events(eventful):
    assert [one.round for one in eventful.evaluations] == list(range(5, 101, 5))
    seconds = {one.round: one.seconds for one in eventful.evaluations}
    assert [seconds[number] for number in (20, 40, 45)] == [200, 700, 850]
    assert eventful.seconds == 1465
    told = story_of(eventful).listed_episodes
    (axes,) = draw([eventful], "accuracy", "round", 12.0, episodes=[told]).axes
    marks = [round(100 * line.get_xdata()[0]) for line in axes.lines if line.get_linestyle() == ":"]
    assert marks == [one.first - 1 for one in told]
    labels = ["outage", "resume", "join", "pause", "absent", "lost link", "removal"]
    assert [text.get_text() for text in axes.texts][:7] == labels


def test_a_site_that_gets_nothing_does_not_accuse_the_others(eventful):
    assert problems([eventful]) == [
        "The links between Bern and Oslo, Graz and Lyon lost models in rounds 84 to 86: "
        "no connection"
    ]
    assert outlier_nodes(eventful, "accuracy") == {}


def test_a_node_that_fails_later_is_not_blamed_for_an_earlier_lost_link(tmp_path):
    working = dict.fromkeys(range(4), 1.0)
    relayed = "node 3's peer at the relay (node 3) is known to be missing: no route"
    rows = [
        MissingModelRow(MissingModel(1, 2, 2, 0, 0, "silent", "no heartbeat", "own model")),
        SegmentRow(1, 3, 1.0, 4, missing={2: "no heartbeat"}, node_seconds=working),
        MissingModelRow(MissingModel(5, 2, 2, 0, 0, "gone", "no data", "own model")),
        MissingModelRow(MissingModel(5, 3, 3, 0, 0, "unreachable", relayed, "own model")),
        SegmentRow(4, 6, 2.0, 2, missing={2: "no data", 3: "no route"}, node_seconds={0: 1.0}),
    ]
    reading = reading_of(tmp_path / "run", rows)
    assert problems([reading]) == [
        "The link between node 2 and node 0 lost models in round 1: no heartbeat",
        "Node 2 failed once, in round 5: no data",
        "Node 3 could not be reached in round 5: no route",
    ]
    assert outlier_nodes(reading, "accuracy") == {2: "failed", 3: "unreachable"}


def absent_for_a_while(folder, kinds, **event):
    """Return a run in which node 3 is absent in rounds 2 to 4, with these kinds and reasons."""
    rows = [
        EventRow(Event(kind="start", round=1, began=0.0)),
        EventRow(Event(kind="absence", round=2, nodes=(3,), began=2.0, **event)),
        EventRow(Event(kind="return", round=5, nodes=(3,), began=5.0)),
    ]
    for round, kind in enumerate([*kinds, ("dropped", "its client works from round 5 on")], 2):
        rows.append(MissingModelRow(MissingModel(round, 3, 3, 0, 0, *kind, "own model")))
    return reading_of(folder, rows)


@pytest.mark.parametrize(
    ("kinds", "cause"),
    [
        ([("known", "the ServerApp goes on without it")] * 2, "it has lost its connection"),
        ([("silent", "no heartbeat"), ("gone", "it was left behind")], "no heartbeat"),
    ],
)
def test_a_site_that_was_cut_off_has_not_failed(kinds, cause, tmp_path):
    event = {"cause": "it has lost its connection", "is_unreachable": True}
    reading = absent_for_a_while(tmp_path / "run", kinds, **event)
    assert problems([reading]) == ["Node 3 was absent in rounds 2 to 4: no connection."]
    assert [(one.blame, one.cause) for one in failures(reading)] == [("unreachable", cause)]
    assert [one.kind for one in story_of(reading).episodes] == ["absence"]


def test_a_crash_is_one_failure_whatever_its_words(tmp_path):
    cause = "the database does not answer"
    reading = absent_for_a_while(tmp_path / "run", [("known", cause)] * 2, cause=cause)
    assert problems([reading]) == [f"Node 3 was absent in rounds 2 to 4: {cause}"]
    assert outlier_nodes(reading, "accuracy") == {3: "failed"}


def test_the_death_of_a_site_is_one_statement_without_the_words_of_grpc(tmp_path):
    raw = "could not be reached for 5 s: UNAVAILABLE: failed to connect to all addresses"
    absence = Event(kind="absence", round=11, nodes=(2,), began=9.0, is_unreachable=True)
    rows = [EventRow(absence), SegmentRow(1, 77, 99.0, 3)]
    for round in range(11, 15):
        rows.append(MissingModelRow(MissingModel(round, 2, 2, 1, 1, "unreachable", raw, "")))
    run = write_sample(tmp_path / "run", sample_config(4, 77, None), rows)
    tree = parsed(page(read_all([run])))
    problem, verdict = (one.words() for one in tree.all("div")[:2])
    assert problem == "Node 2 was absent in rounds 11 to 77: no connection."
    assert "absent" not in verdict
    assert any(raw in table.words() for table in tree.all("table"))


def test_a_node_that_is_lost_in_the_last_evaluation_has_missed_no_round(tmp_path):
    absence = Event(kind="absence", round=7, nodes=(1,), began=9.0)
    reading = reading_of(tmp_path / "run", [SegmentRow(1, 6, 1.0, 4), EventRow(absence)])
    assert story_of(reading).summary == "Node 1 was absent after round 6."


def test_an_outage_in_which_the_run_died_lasts_until_the_resume(tmp_path):
    events = [
        Event(kind="start", round=1, began=100.0),
        Event(kind="outage", round=2, began=110.0),
        Event(kind="resume", round=2, began=150.0, ended=160.0),
    ]
    timeline = story_of(reading_of(tmp_path / "run", map(EventRow, events)))
    assert timeline.summary == "The run had 1 outage (40 s) and 1 resume (10 s)."


def test_a_folder_without_events_shows_those_of_its_plan(tmp_path):
    (reading,) = read_all([write_sample(tmp_path / "run")])
    assert problems([reading]) == ["Node 7 was absent in rounds 7 to 12: no connection."]
    config = replace(reading.run.config, resumed_after=3)
    resumed = replace(reading, run=replace(reading.run, config=config))
    assert story_of(resumed).summary == "The run had 1 resume."


def test_a_run_without_a_story_or_without_real_times_has_no_timeline(tmp_path):
    quiet = write_sample(tmp_path / "quiet", sample_config(rounds=6))
    others = [write_fedavg(tmp_path / "fedavg", 0.8), write_on_network(tmp_path / "net", "Gossip")]
    assert [story_of(reading) for reading in read_all([quiet, *others])] == [None] * 3


@pytest.mark.slow
def test_thousands_of_nodes_and_events_make_a_short_page(tmp_path):
    events = [Event(kind="start", round=1, began=0.0)]
    for number in range(3000):
        events.append(Event(kind="absence", round=1, nodes=(number,), began=number))
        events.append(Event(kind="return", round=2, nodes=(number,), began=number + 0.5))
    reading = reading_of(tmp_path / "run", map(EventRow, events), nodes=3000)
    timeline = story_of(reading)
    assert timeline.summary == "Nodes 0 to 2999 were absent 3,000 times in all."
    assert len(timeline.nodes()) == MAX_LANES
    assert len(page([reading])) < 60_000


def test_odd_events_from_a_file_stay_text_and_break_nothing(tmp_path):
    events = [
        Event(kind="return", round=-5, nodes=(-1, 99), began=-1e300),
        Event(kind="pause", round=10**18, nodes=(0,), began=1e300, ended=0.0, cause=HOSTILE),
        Event(kind="absence", round=0, nodes=(1,), began=5.0, cause=HOSTILE),
    ]
    rows = [*map(EventRow, events), EndRow(6, float("nan"), "finished")]
    tree = parsed(page([reading_of(tmp_path / "run", rows)]))
    assert not tree.all("script")
    assert "Node 1 was absent: <script>" in tree.words()
