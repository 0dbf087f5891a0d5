"""Decides which members may work together (spec/admission.md).

Member and cluster IDs are computed from flags, so an emptied or restored member can get its old IDs
again, without its votes and its log. Therefore, a data directory takes part only if it founded the
cluster, or if the other members have let it in since they last replaced it.

    facts.py            what members report about their directories, and the headers for that
    rule.py             the decision about one peer, as a pure function
    entry.py            the decisions about letting a directory in, as pure functions
    gate.py             applies the rule in a running member, and stores what it learns
    identity.py         the headers that identify a member, and their checks
    newcomer.py         asks the other members to let this member's directory in
    voter.py            responds to a newcomer
    new_term.py         makes the other members begin a new term
    running_cluster.py  refuses a start that would split or replace a running cluster"""
