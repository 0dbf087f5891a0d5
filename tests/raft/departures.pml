/* The rules in which Keydeck departs from etcd's Raft, as a model for Spin:
 *
 *   - early commits                             spec/raft.md §6.6
 *   - reads confirmed by a follower's request   spec/raft.md §7
 *   - reads of an only voter                    spec/raft.md §7
 *   - voting and campaigning after a lost log   spec/raft.md §5.1
 *
 * Comments name the functions of kvserver/raft that a step stands for. test_departures.py runs the
 * model, and defines:
 *
 *   MEMBERS   the number of members, at most 5; those that aren't voters are learners
 *   FOUNDERS  the first voters, as a bit set
 *   TERMS     the number of leaders; one more election is checked, but not continued
 *   ENTRIES   the length of a log, including the empty entry of each leader
 *   CHANGES   the number of promotions and removals in a log
 *   LOSSES    the number of members that lose their logs
 *   TEARS     whether a write can be torn between the entries and the new term
 *   PLANTED   `nothing`, or a name from the two lists below
 *
 * MESSAGES aren't stored, because the search would be too large. A member ignores messages of
 * earlier terms, so the steps of any run can be sorted by term without changing what a member sees.
 * Within a term, a follower can take each message as soon as it is sent. So a step reads the
 * sender's state, and may happen any number of times (duplication), for an older part of that state
 * (delay), or never (loss). Only reads depend on real time. So every state is checked for a read
 * that begins in it, also at leaders that don't know that they are deposed.
 *
 * DISKS. A leader sends entries before it has synced them, and loses them in a crash. A follower's
 * log is what it has synced; only the rule for hints also looks at its unsynced entries. A member
 * may crash any number of times, and then forgets its commit index.
 *
 * The model ALLOWS MORE than the code. It has no timers, pre-votes, leases or flow control,
 * promotes any learner, and discards a log without waiting for the others to start a new term. A
 * candidate may know any part of what is committed. Clients see what any member has committed.
 *
 * LEFT OUT are snapshots, joint configurations, and elections that fail, which only make members
 * refuse more.
 */

mtype = { nothing };
mtype = { /* Bugs. Each removes a guard; lost_votes_twice removes two. */
    hint_before_leader_sync, hint_before_follower_sync, hint_before_term_sync,
    hint_without_match, hint_kept_in_new_term,
    hint_with_more_voters, hint_to_learner, hint_by_removed_leader, hint_during_change,
    hint_before_old_entries_are_applied, hint_for_old_entry,
    read_ignores_hints, read_before_first_commit, request_of_any_term, request_of_learner,
    request_with_more_voters, request_at_removed_leader,
    only_voter_skips_applying, only_voter_before_first_commit, only_voter_with_others,
    lost_term_reused, lost_term_forgotten, lost_votes_for_any_log, lost_votes_twice,
    lost_campaigns_before_applying, restart_forgets_changes
};
mtype = { /* Situations. Planting one shows that the search reaches it. */
    early_commit, early_commit_after_change, early_commit_by_lost_member, read_waits_for_hint,
    read_by_request, read_by_request_during_change, read_by_only_voter, read_after_shrinking,
    lost_member_votes, lost_member_leads
};
#define BUG(name) (PLANTED == name)

/* -- state */

/* An entry is its term and the set of voters once it is applied. The set is stored as its
 * difference from the founders, so that entry 0, which is zero, stands for the founding entries. */
#define ENTRY(term, voters) ((term) << 5 | (voters) ^ FOUNDERS)
#define TERM(log, index) (log.entry[index] >> 5)
#define VOTERS(log, index) (log.entry[index] & 31 ^ FOUNDERS)
#define IS_CHANGE(log, index) (VOTERS(log, index) != VOTERS(log, index - 1))

#define ONLY(m) (1 << (m))
#define HAS(set, m) ((set) >> (m) & 1)
#define SIZE(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3) + HAS(set, 4))
#define IS_MAJORITY(set, voters) (2 * SIZE((set) & (voters)) > SIZE(voters))
#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

typedef Log { byte last; byte entry[ENTRIES + 1] };

typedef Member {
    Log log;
    byte term, lost_term;
    bool has_voted, leads;
    byte synced, commit, applied, early_commit_index  /* only of a leader */
};

Member member[MEMBERS];
Log committed;     /* what any member has ever committed */
byte latest_term;  /* the term of the latest leader */
byte losses;

byte m, i, k, k_max, t, shared, index, found, set, quorum;  /* zero between steps */

#define me member[_pid]
#define other member[m]
#define my_voters VOTERS(me.log, me.applied)

/* -- invariants */

hidden byte one_leader_per_term, leader_has_committed_entries, committed_entries_never_change;
hidden byte read_is_fresh, is_not_reached;

#define check(invariant, holds) invariant = (holds); assert(invariant)
#define reached(situation, condition) check(is_not_reached, !(BUG(situation) && (condition)))

/* -- logs */

inline append(to, new_entry) { to.entry[to.last + 1] = new_entry; to.last++ }

inline truncate(from, length) {
    do
    :: from.last > length -> from.entry[from.last] = 0; from.last--
    :: else -> break
    od
}

/* Set `shared` to the length of the common prefix of two logs. */
inline compare(a, b) {
    shared = 0;
    do
    :: shared < MIN(a.last, b.last) && a.entry[shared + 1] == b.entry[shared + 1] -> shared++
    :: else -> break
    od
}

/* A member regards these entries up to `index` as committed. */
inline commit_to_index(entries) {
    compare(entries, committed);
    check(committed_entries_never_change, shared >= MIN(index, committed.last));
    for (i : committed.last + 1 .. index) { append(committed, entries.entry[i]) }
    i = 0
}

inline propose(voters) { found = ENTRY(me.term, voters); append(me.log, found) }

/* -- crashes */

/* Also stands for stepping down: a leader that keeps its entries has synced them just before. */
inline crash(who) {
    if
    :: who.leads ->
        truncate(who.log, who.synced);
        who.leads = false;
        who.synced = 0; who.commit = 0; who.applied = 0; who.early_commit_index = 0
    :: else
    fi
}

/* app/recovery/repair.py */
inline lose_log() {
    losses++;
    crash(me);
    truncate(me.log, 0);
    me.has_voted = false;
    me.lost_term = me.term;
    if
    :: BUG(lost_term_forgotten) -> me.term = 0
    :: BUG(lost_term_reused) || BUG(lost_votes_twice)
    :: else -> me.term++
    fi
}

/* -- elections */

#define LAST_TERM(who) TERM(who.log, who.log.last)
#define MAY_LACK_LOST_ENTRIES(who, last_term) (who.lost_term > 0 && last_term <= who.lost_term)

/* election.handle_vote_request, for a candidate in term `t` */
#define other_grants ( \
    (other.term < t || other.term == t && !other.has_voted) \
    && (LAST_TERM(me) > LAST_TERM(other) \
        || LAST_TERM(me) == LAST_TERM(other) && me.log.last >= other.log.last) \
    && (!MAY_LACK_LOST_ENTRIES(other, LAST_TERM(me)) || BUG(lost_votes_for_any_log) \
        || BUG(lost_votes_twice) && other.term == t))

/* Raft.is_repairing, with `k` applied entries */
#define is_repairing MAY_LACK_LOST_ENTRIES(me, \
    (BUG(lost_campaigns_before_applying) -> LAST_TERM(me) : TERM(me.log, k)))

/* A founder that gets its log again may have applied only the first founding entry, its own. */
#define candidate_voters (me.lost_term > 0 && k == 0 -> FOUNDERS & ONLY(_pid) : VOTERS(me.log, k))

/* Set `k` and `k_max` to the bounds of this member's commit index. It knows that every change but
 * the last is committed: from the append with the last one, or from StartingPoint.commit_index. */
inline bound_commit_index() {
    for (i : 1 .. me.log.last) {
        if
        :: IS_CHANGE(me.log, i) && !BUG(restart_forgets_changes) -> k = found; found = i
        :: else
        fi
    }
    compare(me.log, committed);
    k_max = shared;
    check(committed_entries_never_change, k <= k_max)
}

inline become_leader() {
    check(one_leader_per_term, t > latest_term);
    check(leader_has_committed_entries, k_max == committed.last);
    reached(lost_member_leads, me.lost_term > 0);
    if
    :: t <= TERMS && me.log.last < ENTRIES ->
        for (m : 0 .. MEMBERS - 1) {
            other.has_voted = HAS(quorum, m);
            if
            :: other.has_voted ->
                reached(lost_member_votes, m != _pid && other.lost_term > 0);
                crash(other);
                other.term = t
            :: else
            fi
        }
        latest_term = t;
        me.leads = true; me.synced = me.log.last; me.commit = k; me.applied = k;
        propose(VOTERS(me.log, me.log.last))
    :: else
    fi
}

#define MAY_JOIN_QUORUM(voter) HAS(set & candidate_voters & ~quorum, voter)

/* election.hup: campaign in term `t`, with the entries up to `k` committed and applied. */
inline campaign() {
    if
    :: me.term < latest_term -> t = latest_term
    :: t = MAX(me.term, latest_term) + 1
    fi;
    d_step {
        for (m : 0 .. MEMBERS - 1) { set = set | (m == _pid || other_grants) << m }
        bound_commit_index()
    }
    select (k : k .. k_max);
    if
    :: HAS(candidate_voters, _pid) && !is_repairing && IS_MAJORITY(set, candidate_voters) ->
        quorum = ONLY(_pid);
        do
        :: IS_MAJORITY(quorum, candidate_voters) -> d_step { become_leader() } break
        :: else ->
            if
            :: MAY_JOIN_QUORUM(0) -> quorum = quorum | ONLY(0)
            :: MAY_JOIN_QUORUM(1) -> quorum = quorum | ONLY(1)
            :: MAY_JOIN_QUORUM(2) -> quorum = quorum | ONLY(2)
            :: MAY_JOIN_QUORUM(3) -> quorum = quorum | ONLY(3)
            :: MAY_JOIN_QUORUM(4) -> quorum = quorum | ONLY(4)
            fi
        od
    :: else
    fi
}

/* -- replication, from the leader `me` to the member `other` */

/* Set `found` to whether pending_conf_index is above the applied index. */
inline find_unapplied(finds_changes, finds_old_entries) {
    for (i : me.applied + 1 .. me.log.last) {
        found = found || finds_changes && IS_CHANGE(me.log, i);
        found = found || finds_old_entries && TERM(me.log, i) < me.term
    }
}

/* leader.handle_propose: promote or remove `other`. The change takes effect when it is applied. */
inline propose_change() {
    find_unapplied(true, true);
    for (i : 1 .. me.log.last) { k = k + IS_CHANGE(me.log, i) }
    if
    :: !found && k < CHANGES && my_voters != ONLY(m) -> propose(my_voters ^ ONLY(m))
    :: else
    fi
}

#define other_is_behind (other.term < me.term \
    || other.term == me.term && other.log.entry[me.log.last] != me.log.entry[me.log.last])

/* follower.handle_append: `other` takes and syncs the next entry. The write ends with the term,
 * which is lost if a crash tears it. */
inline replicate(is_torn) {
    crash(other);
    other.term = (is_torn -> other.term : me.term);
    compare(me.log, other.log);
    if
    :: shared < me.log.last ->
        truncate(other.log, shared);
        append(other.log, me.log.entry[shared + 1])
    :: else
    fi
}

/* After a torn write, a late append of an earlier leader can still replace the entry. */
inline take_late_append() { k = me.log.last - 1; truncate(me.log, k); k = 0 }

#define other_acknowledges (other.term == me.term && other.log.entry[index] == me.log.entry[index])

/* replication.maybe_commit, for the next entry of the leader's term */
inline maybe_commit() {
    index = me.commit + 1;
    do
    :: TERM(me.log, index) < me.term -> index++
    :: else -> break
    od;
    for (m : 0 .. MEMBERS - 1) {
        set = set | (m == _pid -> me.synced >= index : other_acknowledges) << m
    }
    if
    :: IS_MAJORITY(set, my_voters) -> me.commit = index; commit_to_index(me.log)
    :: else
    fi
}

/* An only voter commits at once: replication.entries_persisted, reconfigure.apply_conf_change */
inline commit_alone() {
    if
    :: my_voters == ONLY(_pid) && TERM(me.log, me.synced) == me.term && me.synced > me.commit ->
        index = me.synced; me.commit = index; commit_to_index(me.log)
    :: else
    fi
}

/* -- early commits */

/* commits.early_commit_hint, for the entry `k` */
#define may_hint ( \
    k > me.commit && !found \
    && (SIZE(my_voters) <= 3 || BUG(hint_with_more_voters)) \
    && (HAS(my_voters, m) || BUG(hint_to_learner)) \
    && (HAS(my_voters, _pid) || BUG(hint_by_removed_leader)) \
    && (TERM(me.log, k) == me.term || BUG(hint_for_old_entry)))

/* follower.handle_append and commits.accept_early_commit_hint. `other` has received the entries up
 * to `k`, and has synced those that are in its log, and the term that it has. */
inline hint() {
    k = (BUG(hint_before_leader_sync) -> me.log.last : me.synced);
    find_unapplied(!BUG(hint_during_change), !BUG(hint_before_old_entries_are_applied));
    compare(me.log, other.log);
    if
    :: other.term < me.term && !BUG(hint_before_term_sync) -> index = 0
    :: else ->
        shared = (BUG(hint_without_match) || other.term > me.term -> other.log.last : shared);
        index = MIN(k, shared)
    fi;
    if
    :: may_hint && (other.term <= me.term || BUG(hint_kept_in_new_term)) ->
        me.early_commit_index = k;
        reached(early_commit, index > committed.last);
        reached(early_commit_after_change, index > committed.last && my_voters != FOUNDERS);
        reached(early_commit_by_lost_member, index > committed.last && other.lost_term > 0);
        if
        :: BUG(hint_before_follower_sync) -> index = k; commit_to_index(me.log)
        :: else -> commit_to_index(other.log)
        fi
    :: else
    fi
}

/* -- a read that begins now, and reaches the leader `me` */

#define has_committed_in_term (TERM(me.log, me.commit) == me.term)
#define may_answer_reads (has_committed_in_term || BUG(read_before_first_commit))
#define read_index (BUG(read_ignores_hints) -> me.commit : MAX(me.commit, me.early_commit_index))

/* Set `set` to the members that are in the term of this leader, or can still enter it. */
inline find_followers(leader) {
    set = 0;
    for (i : 0 .. MEMBERS - 1) { set = set | (member[i].term <= leader.term) << i }
}

/* replication._is_majority, for the request of `other` */
#define request_confirms ( \
    (HAS(set, m) || BUG(request_of_any_term)) && IS_MAJORITY(ONLY(_pid) | ONLY(m), my_voters) \
    || HAS(set, m) && m != _pid && ( \
        BUG(request_of_learner) && HAS(my_voters, _pid) && SIZE(my_voters) <= 3 \
        || BUG(request_at_removed_leader) && HAS(my_voters, m) && SIZE(my_voters) <= 3 \
        || BUG(request_with_more_voters) && HAS(my_voters, _pid) && HAS(my_voters, m)))

/* replication.request_read, and replication.confirm_reads for heartbeats */
inline request_read() {
    find_followers(me);
    for (m : 0 .. MEMBERS - 1) { found = found || request_confirms }
    reached(read_by_request, found && SIZE(my_voters) > 1);
    reached(read_by_request_during_change,
            found && SIZE(my_voters) > 1 && my_voters != VOTERS(committed, committed.last));
    reached(read_waits_for_hint, found && me.commit < committed.last);
    check(read_is_fresh, !(found || IS_MAJORITY(set, my_voters)) || read_index >= committed.last)
}

/* RawNode.is_read_index_applied. A client can see entries that the only voter hasn't applied only
 * at a member that they promote, so that bug is planted for this case. */
#define reads_at_once ( \
    (my_voters == ONLY(_pid) || BUG(only_voter_with_others)) \
    && (has_committed_in_term || BUG(only_voter_before_first_commit)) \
    && (me.applied == me.commit \
        || BUG(only_voter_skips_applying) && VOTERS(me.log, me.commit) != my_voters))

inline read_at_once() {
    reached(read_by_only_voter, true);
    reached(read_after_shrinking, SIZE(FOUNDERS) > 1);
    check(read_is_fresh, me.applied >= committed.last)
}

/* -- steps */

#define bug_needs_deposed_leader ( \
    BUG(hint_kept_in_new_term) || BUG(request_of_any_term) || BUG(request_of_learner) \
    || BUG(request_with_more_voters) || BUG(request_at_removed_leader) \
    || BUG(only_voter_with_others) || BUG(lost_term_forgotten))

/* Forget what has no more effect, so that equal states are recognized: here, a deposed leader that
 * no majority follows. */
inline end_step() {
    for (m : 0 .. MEMBERS - 1) {
        if
        :: other.leads && other.term < latest_term && !bug_needs_deposed_leader ->
            find_followers(other);
            if
            :: !IS_MAJORITY(set, VOTERS(other.log, other.applied)) -> crash(other)
            :: else
            fi
        :: else
        fi
    }
    me.early_commit_index = (me.early_commit_index > me.commit -> me.early_commit_index : 0);
    m = 0; i = 0; k = 0; k_max = 0; t = 0; shared = 0; index = 0; found = 0; set = 0; quorum = 0
}

#define is_latest_leader (me.leads && me.term == latest_term)
#define may_propose (is_latest_leader && me.log.last < ENTRIES && HAS(my_voters, _pid))

active [MEMBERS] proctype run_member() {
end:
    do
    :: atomic {
        if
        /* The founders are alike, so member 0 is the first leader. */
        :: !me.leads && (latest_term > 0 || _pid == 0) -> campaign()
        :: d_step { me.leads -> crash(me) }
        :: d_step { losses < LOSSES && me.term > 0 && me.lost_term == 0 -> lose_log() }
        :: d_step { LAST_TERM(me) > me.term -> take_late_append() }
        :: d_step { may_propose -> propose(VOTERS(me.log, me.log.last)) }
        :: d_step { is_latest_leader && me.synced < me.log.last -> me.synced++; commit_alone() }
        :: d_step { is_latest_leader && me.commit < me.log.last -> maybe_commit() }
        :: d_step { is_latest_leader && me.applied < MIN(me.commit, me.synced) ->
            me.applied++; commit_alone()
        }
        :: d_step { me.leads && may_answer_reads -> request_read() }
        :: d_step { me.leads && reads_at_once -> read_at_once() }
        :: is_latest_leader || me.leads && BUG(hint_kept_in_new_term) ->
            select (m : 0 .. MEMBERS - 1);
            if
            :: d_step { may_propose && CHANGES > 0 -> propose_change() }
            :: d_step { is_latest_leader && other_is_behind -> replicate(false) }
            :: d_step { is_latest_leader && TEARS && other.term < me.term -> replicate(true) }
            :: d_step { m != _pid && me.log.last > me.commit -> hint() }
            :: else
            fi
        fi;
        skip;  /* Spin allows no jump to a d_step */
        d_step { end_step() }
    }
    od
}
