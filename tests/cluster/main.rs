//! Nodes in one thread, in a time and on a network that a seed decides: they are partitioned, delayed, killed, stopped, their
//! clocks are set, and they are started again; and the same seed gives the same run.
//!
//! `world` holds all hosts, lets time pass and keeps what happened. `machine` is the machine under one node: disk, clocks,
//! randomness and pool from `env::memory`; `process` is what runs on it. `links` decides what becomes of messages between
//! hosts, `net` makes connections of them. What runs on a host is the code of production. Read `peers` for scenarios of
//! connections, `gossip` for those of who is up, `nodes` for those of whole nodes. `cluster` has any number of them, and can grow
//! and shrink; `trio` has three, `asking` what they are asked. `faults` is what goes wrong, as values; `schedules` has scenarios by
//! hand, `hangs` those of a node that neither answers nor dies, `pauses` those of one that stands still. In `registers`,
//! `siblings`, `races` and `single` clients and faults are random: `register` decides whether what clients saw can be that of a
//! register, and `single` has a node alone beside the cluster, which is asked the same (`commands` says what, `answers` how replies
//! are compared). `histories` has commands that compute from the old value, which `linear` judges by what `key` says that a server alone
//! answers; `locks` has what people build on them, `transfers` what takes several keys at once, and `ballots` schedules by hand, which
//! `stage` plays. `mixed` adds plain writes of whole collections and pipelines to them. `company` says which cluster random clients ask,
//! and `churn` how its members come and go.
//!
//! Invariant: nothing here waits for real time, and no thread but this one takes part.
//!
//! A node can stand still in three ways. As a *process* that is stopped: its sockets keep what arrives, connections are taken
//! for it, its clocks go on, and its timers are late when it goes on. As a *machine* that sleeps or is suspended: what is sent to
//! it waits on the network, and its timers have not moved. Only whole machines and whole processes do: no single thread, and none
//! in the middle of a step, for between two of them everything that a process does at once is done.
//!
//! Left out: TCP that repeats what was lost. A segment that meets a partition is gone, and so is its connection: what holds
//! here holds there sooner. A machine without power closes its connections as a killed process does; cut it off first, and
//! nobody hears of it.
//!
//! # Rules, and the tests that fail without them
//!
//! Tests without a module are those of `schedules`; those of `src/` stand beside the rule, `tests` left out of their names.
//!
//! | rule | test |
//! | --- | --- |
//! | **1 names** | |
//! | each life of a node has an actor of its own, whatever the clock | `a_node_has_another_name_in_each_life_whatever_its_clock_says` |
//! | a restored image does not bring an actor back | `ledger::facts_outlive_a_restart`, `node::directory::an_empty_directory_is_used_only_when_asked` |
//! | fresh writes from beyond the skew are refused, repairs are not | `replica::member::a_fresh_write_from_too_far_ahead_is_refused_and_a_repair_is_not` |
//! | all go by the median of all clocks, carried on while they are set | `clocks::a_node_with_a_wrong_clock_goes_by_those_of_the_others`, `time::all_clocks_are_set_together`, `time::one_clock_is_wrong_for_a_moment`, `membership::clocks::the_median_of_all_decides`, `replica::agreement::nodes_agree_on_the_time_whatever_is_done_to_their_clocks` |
//! | who starts does nothing before it was told the time | `time::a_node_starts_with_a_wrong_clock`, `time::who_starts_with_a_wrong_clock_does_nothing_by_it_once_others_are_there`, `replica::reap::one_of_several_takes_nothing_out_before_the_others_have_told_the_time` |
//! | nothing drags the clock past the bound, not even a write that covers what lies beyond | `time::what_lies_ahead_of_all_clocks_stops_no_write`, `causality::clock::nothing_drags_the_clock_past_the_bound` |
//! | **2 records** | |
//! | a salvaged or pending replica takes nothing of a record that its fence cuts | `replica::member::a_salvaged_or_pending_replica_merges_nothing_of_a_record_of_which_the_fence_refuses_a_version` |
//! | a context is cut as a whole or not at all | `causality::merge::a_context_is_cut_as_a_whole_or_not_at_all` |
//! | merging never folds siblings, writing stops at 16 | `causality::merge::two_folded_sets_of_siblings_would_lose_values_so_merging_never_folds`, `causality::write::the_seventeenth_sibling_is_refused` |
//! | a context covers only what its record holds or saw superseded | `causality::a_context_covers_exactly_what_went_into_the_record`, `siblings::what_was_acknowledged_at_one_is_there_until_somebody_who_saw_it_supersedes_it` |
//! | **3 writes** | |
//! | a write covers what a majority has seen | `a_delete_by_way_of_a_node_that_missed_the_write_is_final`, `quorum::a_delete_via_a_coordinator_that_missed_the_write_still_deletes_it`, `coordinator::a_delete_by_way_of_a_node_that_missed_the_write_deletes_it` |
//! | it asks first and has one dot: no x, z, x | `a_write_that_others_have_read_does_not_come_back_after_its_successor`, `registers::histories_at_quorum_are_those_of_registers_whatever_happens` |
//! | dots of a pipeline are drawn in its order | `writes_of_a_pipeline_take_effect_in_its_order` |
//! | a run of one command on different keys goes at the same time, wherever to | `pipelines::a_pipeline_on_many_keys_takes_hardly_longer_than_one_command` |
//! | and on one key in their order, whoever comes to carry them out | `pipelines::commands_on_one_key_keep_their_order_while_another_member_becomes_the_first` |
//! | but another one waits for them, and what takes something away does | `pipelines::a_lock_that_a_pipeline_gives_back_covers_what_was_written_before` |
//! | refused for the epoch: the same record again, counts not added | `a_write_that_meets_a_newer_topology_is_sent_again_and_stays_one_write`, `quorum::each_acknowledgement_is_counted_in_its_own_epoch` |
//! | it is sent again at once, whoever else is silent | `underway::a_node_that_hangs_while_the_topology_changes_holds_up_nobody` |
//! | sent again, a delete is acknowledged by as many as before | `coordinator::a_delete_sent_again_is_acknowledged_by_as_many_as_its_level_says` |
//! | tokens are good for one key, and unforged | `command::token::a_token_is_good_for_its_own_key_alone` |
//! | what depends on the old value reads a majority first | `a_change_by_way_of_a_node_that_missed_the_write_keeps_what_was_written`, `coordinator::a_change_computes_from_what_a_majority_holds` |
//! | it computes under the lock, so that nothing is covered blindly | `coordinator::a_change_computes_under_the_lock_from_what_came_while_it_read` |
//! | what was not read is kept: siblings of the value it computed from | `coordinator::a_value_that_nobody_has_read_survives_a_change_of_the_other` |
//! | the first live member of the list coordinates it | `changes_by_way_of_all_nodes_at_once_lose_none` |
//! | whoever hangs is asked last, and another one beside it | `hangs::a_node_that_hangs_holds_up_no_read_and_no_write_of_others`, `quorum::a_member_that_hangs_in_the_middle_of_a_read_is_stood_in_for` |
//! | what only one may do another one does when that one is lifeless | `hangs::what_computes_from_the_old_value_goes_to_the_next_member_when_the_first_hangs` |
//! | what was watched is written only as it was, under the key's lock at its coordinator | `transactions::who_compares_and_sets_by_way_of_any_node_overwrites_nothing_unseen` |
//! | a script runs where its keys are changed, under the locks of all of them | `scripts::scripts_by_way_of_any_node_lose_nothing` |
//! | a delete leaves a grave, which hides what it had not seen and had been replaced | `deletes::a_value_that_was_replaced_does_not_show_after_a_delete_that_had_not_seen_it`, `causality::merge::what_was_replaced_does_not_show_when_it_arrives_after_a_delete` |
//! | a delete of what a majority knows to be gone adds nothing | `transactions::a_delete_of_what_is_not_there_is_no_change`, `coordinator::a_delete_of_what_a_majority_knows_to_be_gone_adds_nothing` |
//! | a delete answers by what all who were asked hold together | `underway::a_delete_by_way_of_a_node_that_missed_one_finds_nothing` |
//! | nothing is written that nobody waits for any more | `underway::what_a_client_gave_up_while_its_node_stood_still_is_not_written`, `coordinator::who_stood_still_when_its_questions_were_answered_writes_nothing_any_more` |
//! | RENAME deletes what it has read | `steps::what_is_set_while_its_key_is_renamed_is_under_one_of_both_names` |
//! | and leaves a grave for what that had replaced | `deletes::a_value_that_was_replaced_does_not_show_under_the_old_name_of_its_key` |
//! | commands on keys of one slot run as one, beside all that computes from them | `steps::a_counter_that_is_taken_away_while_others_count_has_each_count_once`, `steps::what_only_one_may_take_one_takes_by_way_of_any_node` |
//! | a flush that may still be decided is not called refused | `a_flush_that_too_few_keepers_agree_to_is_not_called_refused` |
//! | a flush is a time that all go by, whenever they are back | `what_was_flushed_does_not_come_back_with_a_node_that_was_down` |
//! | it is not earlier than anything that the members reached hold | `a_flush_takes_what_a_node_with_a_fast_clock_wrote_before_it_died` |
//! | a write that asked nobody, taken by a flush of which its coordinator had not heard, is made anew | `a_write_that_begins_after_a_flush_outlives_it_wherever_it_is_asked_for` |
//! | one that had asked a majority came before the flush, and does not show again | `underway::what_was_read_before_a_flush_does_not_show_again_after_it` |
//! | what was computed comes directly after what it came from, and hides nothing else | `ballots::what_was_computed_hides_no_value_that_it_had_not_seen` |
//! | of two members that compute at once the later holder counts | `ballots::two_members_that_do_not_see_each_other_count_each_number_once`, `ballots::what_a_deposed_member_has_alone_hides_nothing`, `ballots::who_comes_back_while_another_computes_in_its_place_loses_nothing` |
//! | what a deposed member sent counts for nobody, whoever brings it | `ballots::what_arrives_late_from_a_deposed_member_does_not_count`, `ballots::copies_of_two_who_computed_at_once_become_alike` |
//! | what it promised, and what it computed, is not forgotten with its power | `ballots::two_who_count_by_way_of_one_that_loses_power_count_each_number_once`, `ballots::what_was_shown_of_a_former_life_is_counted_from` |
//! | what comes from nothing lies above what others have yet to forget, and goes with a flush | `ballots::what_is_counted_from_nothing_shows_where_a_delete_is_not_forgotten`, `ballots::what_was_counted_from_a_value_that_a_flush_took_goes_with_it` |
//! | there is always a question first, and one holder counts from what it wrote itself | `ballots::whoever_computes_asks_first`, `ballots::a_member_counts_from_what_it_has_written_itself` |
//! | what a node encloses with a command is good for the ballot that it had promised | `ballots::who_comes_back_while_another_computes_in_its_place_loses_nothing` |
//! | it saves a question | `pipelines::what_another_node_computes_takes_two_rounds` |
//! | a majority checks the ballot of every update, whatever follows it in the batch | `mixed::a_deposed_leader_cannot_hide_an_update_behind_a_later_write` |
//! | collections are never merged: the greatest version wins | `mixed::elements_do_not_return_after_a_delete_when_two_leaders_compete`, `mixed::replacing_a_collection_hides_concurrent_writes_to_the_old_one` |
//! | plain writes and updates of one key are linearizable, in pipelines too | `mixed::mixed_writes_are_linearizable_while_two_leaders_compete`, `mixed::mixed_writes_are_linearizable_across_failovers` |
//! | who changes nothing has others know why | `ballots::what_a_refusal_rests_on_is_there_for_all` |
//! | new lists end older ballots | `replica::lead::new_lists_end_the_ballots_of_older_ones` |
//! | who filled an arc does not count at once | `replica::lead::whoever_fills_an_arc_may_give_anything_and_has_to_be_compared_with_again` |
//! | nothing is computed from what a greater ballot has made | `replica::lead::who_finds_what_a_greater_ballot_has_made_computes_nothing_from_it` |
//! | nor from what the fence refuses | `replica::lead::nothing_is_computed_from_what_the_fence_refuses` |
//! | several keys are written once a majority has them in the journal, which a new lead recovers first | `journals::a_script_whose_node_is_cut_off_holds_for_all_its_keys_or_none`, `transfers::what_moves_between_keys_of_one_slot_is_always_in_one_of_them` |
//! | a journal is completed though no client asks | `journals::a_move_between_long_lists_that_was_decided_is_completed_though_its_node_is_dead` |
//! | whoever computes from a key of the backlog is shown that, or waits | `journals::transactions_on_the_same_keys_share_their_rounds_and_let_others_in` |
//! | nothing is purged behind what a journal holds | `replica::rounds::no_round_begins_behind_a_record_that_waits_in_the_journal` |
//! | **4 reads** | |
//! | what is shown is held by R members first | `a_value_that_was_read_is_read_again_though_its_writer_is_gone`, `quorum::a_value_that_was_read_is_read_again`, `coordinator::a_read_does_not_go_back_behind_another` |
//! | "ignored" is no holding | `quorum::ignored_does_not_count_and_a_further_member_is_written_to` |
//! | expiry is judged by the greatest clock, and the greatest version decides, expired or not | `quorum::a_winner_that_expired_by_the_greatest_clock_hides_its_sibling`, `deletes::what_was_replaced_by_a_value_that_expired_does_not_come_back` |
//! | GET, SET and DEL at QUORUM are linearizable | `registers::histories_at_quorum_are_those_of_registers_whatever_happens` |
//! | so are commands that compute from the old value, together with them | `histories::commands_that_compute_are_in_one_order_with_all_others_whatever_happens`, `locks::a_lock_never_has_two_holders_and_a_counter_gives_each_number_once` |
//! | **5 durable** | |
//! | own and other acknowledgements wait for the disk | `what_two_nodes_acknowledged_outlives_the_power_of_all_three`, `nodes::a_node_that_loses_power_has_all_that_it_acknowledged` |
//! | **6 hints** | |
//! | a member that was down gets what it missed | `a_node_that_was_down_for_a_minute_is_whole_again_without_any_read`, `back::what_a_node_missed_is_sent_as_soon_as_it_can_be_reached` |
//! | to whom the topology of the delivery names, until all have it | `repair::a_hint_goes_to_whom_the_topology_names_when_it_is_delivered`, `repair::a_hint_for_several_members_stays_until_all_have_it` |
//! | what does not fit marks its arc, which is compared | `hints::what_does_not_fit_is_counted_and_its_arc_marked`, `copies::what_hints_gave_up_arrives_all_the_same` |
//! | **7 purging** | |
//! | a round begins again when a member has learned something old, or was started again | `replica::rounds::whoever_learns_something_old_during_a_round_has_it_begin_again`, `replica::rounds::whoever_was_started_again_during_a_round_has_it_begin_again` |
//! | what was kept for long is refused once a round has begun | `replica::rounds::what_somebody_has_kept_for_long_is_refused_once_a_round_has_begun` |
//! | all members are compared before they fence | `repair::purges::all_members_get_what_one_has_before_an_arc_is_fenced` |
//! | an arc is closed for its newcomer | `replica::rounds::a_newcomer_to_an_arc_refuses_what_somebody_has_kept_for_long` |
//! | old entries of a context go though its key is always written | `causality::faded::an_entry_stays_until_the_floor_has_come_to_what_replaced_its_versions` |
//! | **8 topology** | |
//! | promises are synced before they are given | `paxos::a_promise_outlives_a_crash`, `paxos::nothing_is_said_before_it_is_synced`, `topology::a_vote_outlives_a_loss_of_power` |
//! | who has voted and hears of no decision settles it | `settling::a_flush_whose_node_was_cut_off_is_done_within_seconds_or_never`, `topology::what_was_given_up_is_settled_within_seconds_and_then_nothing_happens`, `paxos::what_all_proposers_gave_up_is_settled_by_those_who_have_voted` |
//! | one decision per epoch, and a proposer that lost tries again | `paxos::whatever_happens_all_are_told_one_value_that_was_proposed`, `topology::those_who_propose_at_the_same_time_all_get_their_change` |
//! | an empty directory without a flag is no cluster | `a_founder_with_an_empty_disk_is_no_cluster_of_its_own`, `node::directory::an_empty_directory_is_used_only_when_asked` |
//! | the topology says since when a member holds an arc | `ring::a_move_names_who_comes_and_who_goes_and_since_when` |
//! | what one survivor decides where no majority is left all others go by, and the lost are refused | `recoveries::one_of_three_goes_on_alone_and_is_made_whole_by_two_newcomers`, `recoveries::all_who_survive_go_by_what_one_of_them_was_told` |
//! | only who holds an arc, or never will, is a keeper | `ring::who_holds_nothing_decides_nothing`, `topology::steward::newcomers_that_die_take_nothing_along` |
//! | **9 moves** | |
//! | a newcomer has compared with all who are up and one of each majority; who stays does too where copies are given up | `ring::filling::a_newcomer_is_filled_by_all_who_are_up_and_one_of_each_majority_even_of_its_data_centre`, `ring::filling::who_stays_has_to_hear_of_all_too_where_replicas_are_given_up` |
//! | who fills, or lost something, is shown deletes too | `copies::a_delete_reaches_a_member_that_never_saw_the_value` |
//! | nothing is written that was planned by older lists | `replica::member::nothing_is_written_that_was_planned_by_older_lists_of_its_arc` |
//! | nodes agree on the lists of an arc, not on all of them | `ring::accord::whoever_agrees_has_the_same_lists_and_no_other_epoch_disturbs`, `moves::epochs_of_other_arcs_disturb_nobody` |
//! | who leaves is a member until all that it kept is delivered | `topology::steward::who_joins_is_filled_step_by_step_and_who_leaves_is_gone_at_last` |
//! | who has dropped an arc writes under another name | `replica::member::whoever_has_dropped_an_arc_covers_nothing_of_what_it_had_written_there`, `replica::member::an_arc_that_was_handed_over_and_comes_back_brings_a_new_name_for_all_arcs` |
//! | who lost an arc and is given it again drops what it had | `node::adoption::what_a_node_had_of_an_arc_before_it_was_given_it_anew_is_gone` |

#![expect(clippy::unwrap_used, reason = "what fails here fails the test")]

mod answers;
mod asking;
mod back;
mod ballots;
mod churn;
mod clocks;
mod cluster;
mod collections;
mod commands;
mod company;
mod convoys;
mod copies;
mod deletes;
mod faults;
mod foundings;
mod gossip;
mod hangs;
mod histories;
mod history;
mod journals;
mod key;
mod large;
mod linear;
mod links;
mod listeners;
mod lists;
mod lives;
mod locks;
mod machine;
mod mixed;
mod moves;
mod net;
mod nodes;
mod order;
mod pauses;
mod peers;
mod pipelines;
mod places;
mod plans;
mod process;
mod purging;
mod races;
mod receipts;
mod recoveries;
mod register;
mod registers;
mod replies;
mod restores;
mod scaling;
mod schedules;
mod scripts;
mod settling;
mod siblings;
mod single;
mod sites;
mod stage;
mod steps;
mod synced;
mod time;
mod transactions;
mod transfers;
mod trio;
mod underway;
mod world;
