//! Deterministic simulation tests of whole clusters, in one thread, with simulated time and network.
//!
//! Nodes run the production code and are partitioned, delayed, killed, paused and restarted, and their clocks are
//! stepped. The same seed gives the same run.
//!
//! - The simulator: `sim/world.rs` owns the hosts, advances time and logs events. `sim/machine.rs`
//!   provides a host's disk, clocks, randomness and pool, and `sim/process.rs` runs its tasks.
//!   `sim/links.rs` decides the fate of each message, and `sim/net.rs` builds connections on that.
//!   `sim/cluster.rs` starts whole nodes, `sim/client.rs` sends them commands, and
//!   `sim/faults.rs` and `sim/churn.rs` generate faults.
//! - The oracle: `oracle/mod.rs` checks that one Redis could have produced the history of a random mix of commands,
//!   limits and faults.
//! - The single-key checker: `checkers/linearizability.rs` checks histories with too many unknown outcomes for the
//!   oracle's search, against the model in `checkers/key_model.rs`.
//! - The scenarios: hand-written schedules, such as `scenarios/schedules.rs` and `scenarios/ballots.rs`, and
//!   runs with random clients and faults, such as `scenarios/random_registers.rs`, `scenarios/random_updates.rs` and
//!   `scenarios/mixed_writes.rs`. `scenarios/differential.rs` compares a cluster with a standalone node.
//!
//! Invariant: nothing here waits for real time, and no other thread takes part.
//!
//! A node can pause in three ways. A stopped *process* still has its sockets, which buffer data and accept connections;
//! its clocks run, and its timers fire late when it resumes. A *machine* that sleeps or is suspended receives nothing,
//! so messages wait on the network, and its timers do not advance. Only whole machines and processes pause, never a
//! single thread, and only between two simulation steps.
//!
//! TCP retransmission is not simulated. A segment that hits a network partition is lost, and so is its connection; what
//! holds here holds sooner on a real network. A machine that loses power closes its connections like a killed process;
//! to hide that from its peers, isolate it first.
//!
//! # Rules, and the tests that fail without them
//!
//! Each test is either in this directory or in `src/`, beside the code that implements its rule.
//!
//! | rule | test |
//! | --- | --- |
//! | **1 Actors and clocks** | |
//! | each incarnation of a node has its own actor, whatever its clock says | `each_incarnation_has_a_new_actor` |
//! | restoring a disk image does not bring back an old actor | `state_survives_a_restart`, `empty_directory_needs_found_or_join` |
//! | fresh writes beyond the allowed skew are refused; repairs are not | `future_write_is_rejected_unless_it_is_a_repair` |
//! | all nodes use the median of all clocks, which continues while clocks are stepped | `node_with_wrong_clock_follows_the_others`, `stepping_all_clocks_is_harmless`, `briefly_wrong_clock_is_harmless`, `median_of_all_clocks_decides`, `nodes_agree_on_time_despite_clock_steps` |
//! | a starting node does nothing until it has learned the time | `starting_with_a_wrong_clock_is_harmless`, `wrong_clock_is_unused_once_peers_are_reachable`, `member_reaps_nothing_until_time_is_confirmed` |
//! | nothing moves the clock past the skew bound, not even a write that covers a later version | `future_timestamp_blocks_no_write`, `clock_never_exceeds_bound` |
//! | **2 Records** | |
//! | a salvaged or pending replica merges nothing of a record that its fence cuts | `incomplete_replica_merges_nothing_of_a_fenced_record` |
//! | a context is cut entirely or not at all | `context_is_trimmed_entirely_or_not_at_all` |
//! | merging never folds siblings; writing stops at 16 | `merge_never_collapses_siblings`, `seventeenth_sibling_is_refused` |
//! | a context covers only what its record contains or saw superseded | `a_context_covers_exactly_what_went_into_the_record`, `acknowledged_sibling_remains_until_superseded` |
//! | **3 Writes** | |
//! | a write covers what a majority has seen | `delete_through_stale_node_is_final`, `delete_via_a_stale_coordinator_still_deletes`, `delete_works_on_node_that_missed_the_write` |
//! | a write queries first and has one dot, so reads never see x, z, x | `overwritten_slow_write_does_not_reappear`, `registers_are_linearizable_under_faults` |
//! | writes that share a round keep their guarantees, and none waits for another's lock | `shared_writes_are_durable_and_fail_without_a_quorum`, `shared_write_supersedes_a_value_that_its_coordinator_missed`, `locked_key_holds_up_no_other_write` |
//! | "locked" counts towards no quorum, and the write is sent again with the same dot | `write_that_meets_a_lock_waits_alone_and_stays_one_version` |
//! | a slow round or slow replicas keep no later command from being batched | `writes_share_rounds_right_after_a_stall`, `batching_continues_during_and_after_a_slow_command`, `hung_replicas_of_one_key_fail_no_other_write` |
//! | no request waits for room that is held by requests which wait for it | `commands_that_two_nodes_forward_to_each_other_do_not_block_their_writes`, `full_class_refuses_requests_and_holds_up_no_other`, `forwarded_commands_leave_room_for_other_requests` |
//! | nothing times out in a queue that moves | `transactions_that_queue_for_longer_than_the_timeout_all_run_once`, `forwarded_commands_wait_for_their_turn_without_a_timeout` |
//! | a node with thousands of ready commands answers pings in time | `urgent_task_does_not_wait_for_all_that_are_ready`, `a_turn_starts_few_commands_and_counts_little_of_a_pause` |
//! | a write waits for its transfer, and a replica that has restarted meanwhile does not count | `plain_write_that_outlasts_the_timeout_is_sent_once`, `slow_write_does_not_count_a_replica_that_has_restarted` |
//! | the receiver of a forwarded command times it out | `command_that_is_forwarded_to_a_hung_disk_times_out` |
//! | the dots of a pipeline are drawn in its order | `pipelined_writes_apply_in_order` |
//! | under `slot`, commands on different slots execute concurrently, on whichever nodes | `pipeline_on_many_keys_runs_concurrently` |
//! | commands on one key keep their order, whichever node executes them | `commands_on_one_key_stay_ordered_across_failover` |
//! | under `global`, a pipeline takes effect in order | `later_write_of_a_pipeline_is_never_seen_without_the_earlier`, `pipelined_unlock_waits_for_earlier_writes` |
//! | a write refused for its epoch is resent unchanged, and acknowledgements of different epochs are not added | `write_resent_in_newer_epoch_stays_one_version`, `each_acknowledgement_is_counted_in_its_own_epoch` |
//! | the resend does not wait for silent replicas | `hanging_node_delays_nothing_during_topology_change` |
//! | a retried delete is acknowledged by as many replicas as the first | `retried_delete_meets_its_level` |
//! | a token is valid for one key and cannot be forged | `token_is_valid_only_for_its_key` |
//! | an update reads from a majority first | `update_through_stale_node_keeps_latest_write`, `update_uses_majority_value` |
//! | an update is computed under the lock, so it supersedes nothing unseen | `update_sees_write_that_arrived_during_its_read` |
//! | an update keeps the siblings that it did not read | `unread_sibling_survives_update`, `sibling_of_a_transaction_survives_updates_and_reproposals` |
//! | the first live member of the preference list coordinates updates | `concurrent_updates_through_all_nodes_lose_nothing` |
//! | a member that hangs is asked last, and requests to it are hedged | `hanging_node_delays_no_reads_or_writes`, `member_that_hangs_mid_read_is_hedged` |
//! | the next member takes over as leader when the first shows no sign of life | `updates_fail_over_when_the_leader_hangs` |
//! | a live leader finishes its updates before any replica rejects its ballot | `rolling_restart_fails_no_call`, `decommission_fails_no_call`, `concurrent_increments_are_exact_during_rebalance` |
//! | a node with a bad disk leads only if the healthy replicas are no majority | `full_disk_fails_no_call_through_any_node`, `hung_disk_fails_no_call_once_it_is_noticed`, `full_cluster_refuses_new_values_and_deletes_keys` |
//! | an executor sends nothing to a frozen replica | `frozen_replica_finds_no_backlog_of_lock_requests` |
//! | long round trips during one freeze do not delay the detection of the next | `leader_that_freezes_again_is_replaced_as_quickly_as_the_first_time` |
//! | a disk that is much slower than its peers is avoided, and equally slow ones are not | `fsyncs_of_200_ms_on_one_node_at_most_double_the_latency`, `equally_slow_disks_move_no_leader` |
//! | a slow disk is still repaired | `slow_disk_is_repaired_after_a_failed_takeover` |
//! | replies to writes wait for a replica that is behind, unless it hangs | `bulk_load_keeps_to_the_pace_of_a_replica_that_is_behind`, `replica_that_is_behind_and_then_hangs_is_not_awaited` |
//! | a listing waits for a batch only once that may be committed | `listing_and_counting_keys_do_not_wait_for_a_running_script`, `listing_keys_waits_for_the_release` |
//! | a replica reads a bounded size for one lock request | `keys_that_take_longer_than_a_timeout_to_read_are_locked_in_parts` |
//! | a write stall counts as progress while flushes advance | `no_command_times_out_in_a_stall_that_makes_progress` |
//! | time in a moving queue does not count towards a transaction's timeout | `transactions_that_queue_for_longer_than_the_timeout_all_run_once`, `transaction_whose_locks_were_refused_waits_in_a_long_queue` |
//! | transactions that miss the same chunk share its fetch | `transactions_that_pop_one_remote_queue_share_their_fetches` |
//! | transactions that would repeat each other's fetches take turns | `crowd_that_pops_a_remote_sorted_set_runs_a_few_times_each`, `scripts_of_a_batch_share_a_listing` |
//! | the end of a slow query counts as progress | `write_has_a_timeout_of_its_own_after_a_slow_query` |
//! | transactions do not starve other commands on their keys | `commands_get_their_turn_on_keys_that_transactions_keep_locking` |
//! | an undecided batch is decided while the next executor runs a long one | `deposed_executor_learns_the_outcome_during_a_long_batch_of_its_successor` |
//! | a shared batch does not spend a whole timeout on one key | `key_that_cannot_be_locked_fails_no_other_transaction_on_slow_links` |
//! | replies to bulk writes wait for flushes | `crowd_of_large_writes_leaves_a_memtable_free` |
//! | the ends of a cut link lead last | `replica_that_reaches_both_ends_of_a_cut_link_leads`, `absent_node_makes_no_other_unfit` |
//! | a former leader's repairs and transactions do not keep deposing its successor | `a_node_fetches_few_collections_at_a_time`, `two_executors_with_slow_scripts_stop_deposing_each_other` |
//! | a watched key is written only if unchanged, under its lock on its coordinator | `watch_through_any_node_loses_no_update` |
//! | a script runs on the leader of its keys, under the locks of all of them | `scripts_through_any_node_lose_nothing` |
//! | a delete leaves a marker, which hides replaced values that it had not seen | `replaced_value_stays_hidden_after_concurrent_delete`, `overwritten_value_arriving_after_delete_stays_hidden` |
//! | a delete of a key that a majority knows to be deleted adds nothing | `delete_of_absent_key_does_not_trigger_watch`, `redundant_delete_replicates_nothing` |
//! | a delete's reply reflects the merged state of all queried replicas | `repeated_delete_through_stale_node_finds_nothing` |
//! | each segment of a long batch runs at the present time | `last_part_of_a_long_command_runs_at_the_present_time` |
//! | nothing is written after its deadline | `timed_out_write_is_dropped_after_a_pause`, `no_write_after_pause_past_the_deadline` |
//! | RENAME deletes what it has read | `set_during_rename_lands_under_one_name` |
//! | RENAME leaves a delete marker for the values that this had replaced | `replaced_value_stays_hidden_after_rename` |
//! | commands on keys of one slot are atomic with respect to all updates of those keys | `renamed_counter_keeps_each_increment_once`, `contested_key_has_one_winner_through_any_node` |
//! | a flush that may still be decided is not reported as refused | `undecided_flush_is_not_reported_as_refused` |
//! | a flush is a timestamp that every node applies, whenever it returns | `flushed_keys_do_not_return_with_absent_node` |
//! | the flush time is not earlier than anything on the reachable members | `flush_covers_writes_of_dead_fast_clock_node` |
//! | a write without a query is repeated if a flush unknown to its coordinator superseded it | `write_after_flush_survives_on_any_coordinator` |
//! | a write that had queried a majority is ordered before the flush and does not reappear | `value_read_before_flush_does_not_reappear` |
//! | an update's result is ordered directly after its base and hides nothing else | `update_hides_no_value_it_had_not_seen` |
//! | a write that does not use the old value hides earlier SETs, and no other update does | `write_that_does_not_use_the_value_wins_over_a_stranded_set`, `write_that_has_used_the_value_is_ordered_before_an_unseen_set`, `delete_that_its_leader_could_not_finish_hides_no_later_update` |
//! | an attempt's writes and its reply enter the batch in one step | `transaction_in_a_large_batch_runs_once_if_its_connection_closes` |
//! | transactions that share a key see increasing microseconds | `transactions_that_share_a_key_see_increasing_microseconds`, `time_stands_still_within_a_block_of_a_pipeline` |
//! | of two concurrent leaders, the later one wins | `competing_leaders_return_each_count_once`, `deposed_leaders_unreplicated_results_hide_nothing`, `resumed_leader_loses_no_updates_of_its_successor` |
//! | a deposed leader's writes never count, whichever node delivers them | `late_write_of_deposed_leader_does_not_count`, `replicas_converge_after_competing_leaders` |
//! | promises and results survive a power loss | `promises_survive_power_loss_of_shared_follower`, `restarted_leader_builds_on_its_visible_result` |
//! | an update of an absent key is ordered above unpurged deletes; one based on a flushed value is flushed too | `update_of_purged_key_wins_over_unpurged_delete`, `update_of_flushed_value_is_flushed_too` |
//! | a leader always reads first, and builds on its own writes | `leader_reads_a_majority_before_updating`, `leader_builds_on_its_own_concurrent_writes` |
//! | a piggybacked read is valid only for the ballot that its sender had promised | `resumed_leader_loses_no_updates_of_its_successor` |
//! | a piggybacked read saves a round trip | `forwarded_update_takes_two_rounds` |
//! | a majority checks the ballot of every update, whatever follows it in the batch | `a_deposed_leader_cannot_hide_an_update_behind_a_later_write` |
//! | collections are never merged: the greatest version wins | `elements_do_not_return_after_a_delete_when_two_leaders_compete`, `replacing_a_collection_hides_concurrent_writes_to_the_old_one` |
//! | plain writes and updates of one key are linearizable, in pipelines too | `mixed_writes_are_linearizable_while_two_leaders_compete`, `mixed_writes_are_linearizable_across_failovers` |
//! | an update that changes nothing still replicates the value that it saw | `value_that_refused_set_nx_is_visible_everywhere` |
//! | a new preference list ends older ballots | `new_replica_lists_end_older_ballots` |
//! | a node that has just filled a partition does not count at once | `bootstrap_source_is_trusted_but_compared_again` |
//! | nothing is computed from a greater ballot's result | `leader_is_deposed_by_a_higher_ballots_result` |
//! | nothing is computed from a record that the fence refuses | `update_fails_on_a_fenced_version` |
//! | VSET and VDEL in a transaction commit under a ballot | `a_deposed_leader_cannot_hide_an_update_behind_a_later_write` |
//! | older log: an entry is completed even if no client touches it | `older_log_is_swept_after_its_leader_dies`, `older_log_is_swept_after_all_nodes_restart` |
//! | older log: a leader recovers it before any update or lock | `successor_recovers_the_older_log_before_it_computes` |
//! | older log: the log of key locks is recovered without it | `successor_recovers_the_older_log_while_its_keys_are_locked` |
//! | older log: nothing is purged past a logged record | `round_does_not_close_past_the_txn_log` |
//! | **4 Reads** | |
//! | a value is stored on R replicas before it is returned | `value_once_read_survives_its_writer`, `read_value_is_never_lost_by_later_reads`, `quorum_reads_are_monotonic` |
//! | a record without its value is never merged or written back | `outline_is_the_result_only_of_equal_responses_to_a_read_that_needs_no_value`, `read_that_needs_no_value_repairs_with_the_whole_value` |
//! | forwarded commands do not wait for the memory of a node's own clients | `nodes_that_forward_to_each_other_do_not_wait_for_each_others_memory` |
//! | an "ignored" answer does not count as stored | `ignored_write_back_goes_to_another_member` |
//! | expiry is evaluated by the greatest clock, and the greatest version wins, expired or not | `winner_expired_by_the_latest_clock_hides_its_sibling`, `replaced_value_stays_hidden_after_expiry` |
//! | GET, SET and DEL at QUORUM are linearizable | `registers_are_linearizable_under_faults` |
//! | updates are linearizable together with them | `updates_are_linearizable_under_faults`, `histories_are_those_of_a_single_redis` |
//! | **5 Durability** | |
//! | local and remote acknowledgements wait for the disk | `acknowledged_write_survives_total_power_loss`, `acknowledged_writes_survive_power_loss` |
//! | a sync that finds no difference still ends with fsyncs | `retried_sync_fsyncs_what_was_sent_before`, `retried_sync_fsyncs_what_was_received_before` |
//! | a move's sync counts only after its fsync, although the next ones start before | `moves_share_their_fsyncs_and_count_only_after_them`, `sync_that_waits_for_its_fsync_is_cancelled_by_a_loss_of_data_or_new_replica_lists` |
//! | a loss of data cancels the syncs on all queues for another data centre | `loss_of_data_cancels_the_concurrent_syncs_with_another_data_centre` |
//! | **6 Hints** | |
//! | a member that was down receives the writes that it missed | `hints_restore_node_after_a_minute_down`, `hints_are_sent_as_soon_as_node_is_reachable` |
//! | a hint goes to the replicas in the topology at delivery time, until all have it | `hint_targets_follow_the_current_topology`, `hint_stays_until_all_targets_acknowledge` |
//! | a hint that does not fit marks its partition for anti-entropy | `overflow_is_counted_and_marks_the_partition`, `writes_dropped_from_hints_still_arrive` |
//! | **7 Tombstone GC** | |
//! | a round restarts when a member learns an old write or restarts | `old_write_during_a_round_restarts_it`, `restart_during_a_round_restarts_it` |
//! | an old hint is refused once a round has begun | `delayed_write_is_rejected_after_close` |
//! | all members are compared before they set a fence | `all_replicas_sync_before_a_partition_is_fenced` |
//! | a record that a fence rejects fails no sync of a complete replica, but postpones the floor | `sync_for_dropped_hints_ends_although_a_fence_rejects_a_write`, `round_ends_although_the_fences_of_others_reject_a_write` |
//! | a round that set no floor is repeated in the next pass | `round_without_a_floor_is_repeated_once_after_a_restart`, `round_in_which_only_the_runner_did_not_fence_is_repeated` |
//! | a version that the fence rejects does not remove the one that it replaces | `write_behind_the_fence_does_not_remove_the_value_that_it_replaces`, `restored_replica_takes_back_a_value_whose_replacement_is_fenced` |
//! | a handover skips results that the new replicas cannot accept | `unaccepted_edit_of_a_large_collection_does_not_block_the_handover` |
//! | a starting node does not treat itself as cut off | `starting_node_fails_no_forwarded_command`, `starting_node_answers_no_quorum_read_from_restored_data` |
//! | a sync skips the records up to the floor only between replicas that have fenced there and lost nothing | `sync_skips_records_below_the_floor_only_if_both_sides_have_fenced_and_lost_nothing`, `crash_purge_and_flipped_bit_cost_no_more_on_ten_times_the_data` |
//! | a new replica skips only records that it has copied from a replica that had fenced there | `new_replica_skips_records_only_up_to_the_fence_of_its_source`, `join_reads_the_data_once_at_any_size`, `replace_reads_the_data_once_at_any_size` |
//! | the syncs fetch the writes that an image has replaced, and begin only after the request timeout | `new_replica_copies_tables_and_keeps_the_writes_meanwhile`, `syncs_wait_for_open_rounds_only_after_records_were_discarded` |
//! | an image is installed only if its source had the same flushes | `flush_during_a_copy_leaves_no_key` |
//! | a damaged image does not count | `damaged_source_gives_way_to_another` |
//! | no image follows the first sync | `copy_resumes_after_a_power_loss_with_what_it_has_installed` |
//! | it drops no version for a record that the other side may have skipped | `new_replica_keeps_a_sibling_that_the_other_side_has_left_out` |
//! | a partition is filled only once its floor is in the ledger | `floors_are_stored_together_and_before_their_partitions_count_as_filled` |
//! | a floor LSN waits until the floor has passed its records | `incremental_syncs_find_writes_and_deletes_whose_hints_were_lost` |
//! | a WAL that ends before a floor LSN counts as a restore | `store_that_ends_before_a_floor_lsn_is_quarantined` |
//! | a partition's new replica refuses old hints | `pending_replica_rejects_delayed_writes` |
//! | a quorum's result has no version that the complete replicas have purged | `two_restored_nodes_revive_no_deleted_key`, `node_that_joins_during_a_quarantine_revives_no_deleted_key`, `backup_has_no_deleted_key_of_a_node_whose_quarantine_was_overridden` |
//! | a replica fences before it defers to another | `replica_rejects_a_purged_value_while_it_defers_to_another` |
//! | old context entries are pruned even if the key is written constantly | `entry_stays_until_floor_reaches_horizon` |
//! | **8 Topology** | |
//! | a promise is synced before it is sent | `promise_survives_a_crash`, `no_answer_is_sent_before_fsync`, `vote_survives_power_loss` |
//! | a voter that hears of no decision finishes the round | `flush_of_isolated_node_completes_soon_or_never`, `abandoned_round_is_finished_once_within_seconds`, `voters_finish_a_round_that_all_proposers_abandoned` |
//! | there is one decision per epoch, and a proposer that loses tries again | `all_proposers_learn_one_proposed_value_under_faults`, `concurrent_proposals_all_take_effect` |
//! | an empty directory without a flag does not found a cluster | `founder_with_empty_disk_does_not_start`, `empty_directory_needs_found_or_join` |
//! | the topology records since when a member is a replica of a partition | `move_records_incoming_and_outgoing_replicas` |
//! | all survivors adopt a forced recovery, and the lost nodes are refused | `sole_survivor_recovers_and_refills_two_new_nodes`, `all_survivors_adopt_one_nodes_recovery` |
//! | only a node that stores a partition, or never will, is a voter | `nodes_without_partitions_do_not_vote`, `moves_to_dead_new_nodes_are_cancelled` |
//! | a metadata update that changes nothing is decided too | `metadata_update_on_a_stale_member_sees_the_latest_value` |
//! | a reservation to stop is a compare-and-set, and ends with a restart or its time | `concurrent_reservations_to_stop_keep_a_quorum`, `reservation_to_stop_ends_when_its_node_is_back`, `reservation_to_stop_outlasts_the_restart_of_another_node_and_expires` |
//! | in a large cluster a node suspects only members that fail to answer it | `gossip_of_a_large_cluster_keeps_its_bounds` |
//! | a member has neighbours in two zones | `node_is_down_although_its_nearest_neighbours_share_a_zone` |
//! | **9 Rebalancing** | |
//! | lists grow and shrink by any number of replicas in one move | `moves_between_lists_of_any_length_keep_acknowledged_writes`, `last_replica_fetches_the_writes_that_it_missed`, `transactions_are_serializable_while_the_replication_factor_changes` |
//! | a new replica syncs with all live replicas and one of each majority; so does a remaining one when replicas are given up | `new_replica_syncs_with_live_nodes_and_every_majority`, `remaining_replicas_catch_up_when_the_list_shrinks` |
//! | a replica that is filling or has lost data receives deletes too | `delete_reaches_member_that_never_saw_the_value` |
//! | no write planned under an older preference list is applied | `write_planned_with_older_replica_lists_is_rejected` |
//! | nodes need to agree only on the lists of a request's partition | `epoch_is_accepted_only_if_lists_are_equal`, `unrelated_epoch_change_delays_no_reads_or_writes` |
//! | a leaving node remains a member until all its hints are delivered | `joining_node_is_filled_in_steps_and_leaver_is_removed`, `a_leaver_hands_over_its_last_write`, `leaver_that_goes_down_is_awaited_and_a_dead_node_is_not` |
//! | a node that has dropped a partition writes under a new actor | `write_after_partition_drop_does_not_cover_old_versions`, `regained_partition_renews_the_actor` |
//! | a node that regains a partition drops its old data for it | `reassigned_partition_drops_stale_data` |
//! | **10 Blocked clients and scripts** | |
//! | blocked clients register with the leader instead of polling | `idle_blocked_clients_cause_few_messages_and_no_reads`, `write_reaches_a_waiter_on_any_node_within_twice_the_time_of_an_incr` |
//! | the leader reads a key after every record that it stores, merged ones too | `record_that_the_leader_merges_wakes_a_waiter` |
//! | it wakes the node whose client has waited longest | `workers_get_equal_shares_whichever_node_they_use` |
//! | a woken node registers again or cancels | `unused_wakeup_goes_to_a_waiter_on_another_node` |
//! | registrations move when the leader changes, and expire | `waiter_follows_a_change_of_leader`, `registrations_end_with_their_clients_or_their_node` |
//! | a blocked client whose attempt meets a change of leader keeps waiting | `each_job_is_delivered_once_and_promptly_while_nodes_join` |
//! | a blocking command without effect waits through a short outage, even beyond its timeout | `blocked_clients_wait_through_a_short_outage`, `blocked_clients_learn_of_a_long_outage_and_their_errors_count` |
//! | a connection is closed in an outage only if no later command has had an effect | `with_redis_replies_no_acknowledgement_is_dropped` |
//! | a woken client leaves its wake-up unused while an earlier key has something | `waiter_is_served_from_the_key_that_a_transaction_wrote_first`, `waiters_drain_the_first_key_in_their_order_of_arrival` |
//! | a periodic check asks a majority | `check_finds_a_write_that_the_leader_has_missed`, `element_of_a_lost_wakeup_goes_to_another_node` |
//! | loads and flushes of scripts go to all nodes, and a node fetches a script that it misses | `script_cached_through_one_node_is_known_on_all_until_flushed`, `loaded_script_outlives_its_node_and_reaches_absent_and_new_ones` |
//! | **11 Large collections** | |
//! | a replica fetches only the edits that it has missed, from any replica that has them | `a_rolling_restart_needs_only_the_missed_edits`, `edits_that_the_leader_has_forgotten_come_from_another_replica` |
//! | a sync sends small collections whole and waits for the catch-ups of larger ones, within its bandwidth | `join_copies_collections_without_reproposals`, `copies_of_a_join_follow_the_move_bandwidth` |
//! | a node that has lost data syncs a partition with one member at a time | `quarantine_copies_collections_without_reproposals` |
//! | it syncs several partitions at a time with a member in another data centre | `quarantine_between_data_centres_repairs_many_partitions_per_round_trip` |
//! | the target of a hint fetches the elements, and only an old ballot needs a reproposal | `hints_deliver_collections_without_reproposals`, `hints_of_collections_with_an_old_ballot_are_delivered_at_the_first_attempt` |
//! | a collection is sent whole only if it is unchanged and complete | `collection_is_sent_whole_only_if_it_is_small_unchanged_and_complete` |
//! | nothing of a catch-up shows before all of it is stored | `a_copy_that_a_crash_interrupts_leaves_the_old_version` |
//! | a prepared version is used only while its base is unchanged | `prepared_version_is_not_used_after_its_base_has_changed`, `copy_is_not_used_after_data_was_lost` |
//! | a chunk that changes during a copy is sent again | `copy_includes_the_changes_made_between_its_pages`, `a_joining_node_copies_queues_that_are_in_use` |
//! | only a repair uses a prepared version on the leader | `a_transaction_of_a_leader_that_has_just_caught_up_keeps_the_missed_edits` |
//! | writers wait for a copy that cannot keep up | `writers_that_outpace_a_copy_are_slowed_down`, `transactions_that_outpace_a_copy_are_slowed_down` |
//! | a copy that clients wait for ignores `repair-bandwidth` | `a_copy_that_a_transaction_waits_for_runs_at_full_speed` |
//! | the sender of a copy keeps its last page | `a_copy_resumes_after_its_connection_was_lost`, `a_lost_last_page_does_not_restart_a_copy` |
//! | a hidden value of any type is repaired, and written again under a new ballot | `values_that_a_partitioned_write_hides_survive_updates_under_new_ballots`, `hidden_values_survive_compaction_and_moves_until_they_are_resolved` |
//! | a replica keeps the base of a delta that a plain write has overtaken | `edit_that_a_set_overtakes_is_acknowledged_and_kept`, `string_stays_if_a_set_overtakes_the_transaction_that_changes_its_ttl` |
//! | a build gets the strings that grants have omitted | `bitop_that_builds_its_result_gets_omitted_strings`, `healthy_cluster_answers_all_commands_as_a_single_node_does` |
//! | compaction spares the chunks of a copy | `compaction_spares_a_copy_until_it_is_stored_or_abandoned` |
//! | a long copy delays no other replica's catch-up, and no write that a majority can acknowledge | `a_long_copy_does_not_hold_up_the_catch_up_of_another_replica`, `a_write_that_needs_all_replicas_does_not_hold_up_other_writes` |
//! | commands wait for a catch-up for as long as it makes progress | `writes_wait_for_a_copy_that_their_majority_needs`, `a_returning_leader_fails_no_command_on_a_busy_collection` |
//! | a replica yields the partition during a long catch-up, unless its sender is dead or catching up too | `a_leader_that_needs_a_copy_yields_until_it_has_caught_up`, `a_replica_does_not_yield_to_a_dead_sender`, `two_replicas_that_copy_from_each_other_do_not_both_yield` |
//! | a reproposal that has timed out is not passed to the next replica | `after_a_fault_commands_recover_and_no_other_follower_needs_a_copy` |
//! | a search skips no chunk that has changed since a scan examined it | `random_list_commands_survive_the_absence_of_each_replica` |
//! | chunks that are written ahead of a long command's header are visible all at once or not at all | `long_rename_is_atomic_when_a_node_loses_power` |
//! | an upload is a long command on any leader | `upload_follows_a_change_of_leader` |
//! | a replica that has reaped a long field applies no edit that keeps it | `late_edit_of_a_reaped_external_value_has_no_base`, `replica_that_has_reaped_a_long_field_gets_it_back_if_its_ttl_was_removed` |
//! | a full disk fails an upload or a build without effect, and its pages are reclaimed | `disk_that_fills_during_an_upload_keeps_the_old_value`, `disks_that_fill_during_a_build_keep_the_old_values` |
//! | **12 Key locks** | |
//! | a replica answers no quorum read of a locked key until the release | `read_of_a_locked_key_waits_for_the_release` |
//! | keys are counted or listed only after the release | `counting_keys_waits_for_the_release`, `listing_keys_waits_for_the_release` |
//! | a replica stores a write of a locked key, but acknowledges it only after the release | `write_of_a_locked_key_is_stored_but_not_acknowledged` |
//! | a leader computes nothing from a key that is locked on it | `leader_computes_nothing_from_a_locked_key` |
//! | a lock is durable before it is granted | `lock_survives_a_power_loss`, `lock_is_granted_only_after_its_fsync` |
//! | a replica ignores the locks of a message older than one it has applied | `late_release_of_a_deposed_executor_unlocks_nothing` |
//! | a key is granted to one log at a time | `key_is_granted_to_one_log_at_a_time` |
//! | a key is locked once a majority has granted it with the same promise, its leader among them | `lock_needs_a_majority_that_includes_the_leader`, `grant_with_another_promise_does_not_count` |
//! | a result has the base of what the transaction read, and the leader's ballot | `transaction_hides_no_write_that_it_has_not_seen`, `result_of_a_deposed_leader_does_not_hide_a_transaction` |
//! | a key that is only read is written again, unless its lock holders are in sync | `value_that_a_transaction_has_read_survives_its_only_replica` |
//! | an executor that is a replica reads its own copy, and its own writes wait at every level | `executor_that_is_a_replica_reads_its_own_copy`, `write_at_one_waits_for_a_lock_only_on_the_executor` |
//! | the lock holders of a large collection store the version that the delta starts from | `lock_holders_of_a_large_collection_all_have_its_current_version` |
//! | no record leaves the executor before a majority stores it in the log | `transaction_that_no_majority_has_logged_changes_nothing` |
//! | every batch writes the log, even one that only reads | `transaction_that_only_reads_waits_for_a_majority_of_the_log` |
//! | recovery writes the log that it found before it sends any message | `transaction_that_one_recovery_has_missed_is_not_found_by_the_next` |
//! | after a failed write of the log, the executor releases nothing | `executor_releases_nothing_after_a_failed_write_of_the_log` |
//! | a record stays in the log, and in every message to a lock holder, until that holder has it | `lock_holder_gets_its_record_from_the_next_executor`, `a_record_stays_until_every_lock_holder_has_it` |
//! | records that do not fit into a lock request go ahead of it, once and in order | `large_transaction_crosses_a_slow_link_once`, `delivery_continues_where_its_connection_broke`, `pages_follow_each_other_and_only_a_failed_one_is_repeated` |
//! | a page unlocks nothing, and a new executor's transactions wait for the pages | `next_executor_delivers_a_large_transaction_over_a_slow_link` |
//! | logs and releases time out only without progress | `record_that_outlasts_the_timeout_is_sent_once`, `leader_reads_a_log_that_it_has_missed_over_a_slow_link` |
//! | a transfer excuses no request that its receiver has had for a whole timeout | `log_on_a_hung_disk_times_out_although_its_link_is_busy` |
//! | a replica accepts a committed record whatever it has promised since | `committed_record_is_accepted_after_a_change_of_leader` |
//! | a sync first waits, on both sides, for the locks in its partition | `partition_is_not_purged_while_a_replica_has_a_lock_in_it` |
//! | the fence of tombstone collection applies to committed records | `recovery_does_not_bring_back_a_purged_key` |
//! | a quarantined replica grants no lock and acknowledges no write | `quarantined_replica_grants_no_lock_and_acknowledges_no_write` |
//! | a replica's grants count key by key, and an executor does without its own | `clients_notice_nothing_from_the_start_of_a_quarantine_to_its_end`, `each_node_may_be_quarantined_for_other_partitions` |
//! | a quarantined executor reads its own writes, and nothing else of its copy | `quarantined_executor_reads_its_own_writes_and_no_purged_value` |
//! | no key depends on a shared log that is quarantined or damaged | `repaired_partitions_do_not_depend_on_a_log_that_waits_for_a_dead_node`, `transactions_do_without_a_damaged_block_of_locks_and_logs` |
//! | a lock holder that cannot merge a record keeps that key locked, and no other | `lock_holder_that_cannot_merge_a_record_goes_on_with_other_keys`, `lock_holder_that_cannot_merge_a_record_never_confirms_the_old_value` |
//! | a leader that cannot read the chunks of a key leaves it to the next replica | `transaction_reads_a_damaged_chunk_from_the_next_leader` |
//! | damage costs only its own hints, and holds up neither expiry nor eviction | `flipped_bit_among_the_hints_loses_only_those_of_its_block`, `expiry_passes_damage_and_comes_back_after_its_repair`, `cache_mode_measures_and_samples_the_keys_behind_damage` |
//! | a node that cannot load its locks is quarantined | `node_that_cannot_load_its_locks_is_quarantined` |
//! | a salvage forgets the collections that it may damage, durably and first | `older_chunks_do_not_reappear`, `any_block_may_be_damaged`, `salvage_survives_a_power_loss_at_any_point` |
//! | of nodes that find damage together, only one forgets | `replicas_that_are_damaged_together_keep_the_collection` |
//! | a sync goes on over an unreadable range, and has its readable records | `restored_node_is_repaired_from_a_damaged_one_and_revives_nothing`, `replacement_keeps_the_writes_that_only_the_damaged_node_has` |
//! | a partial sync counts only once its gaps are covered | `keys_without_a_readable_copy_are_not_given_up_unasked` |
//! | a salvage waits for a stopped replica only if that may have the latest write | `old_data_is_repaired_without_a_stopped_replica`, `salvage_waits_for_the_only_node_with_the_latest_write` |
//! | a loss below the purge floor is repaired without a bootstrap source | `salvaged_node_does_not_copy_an_unacknowledged_result` |
//! | a quarantined node takes the updates that damage keeps from being reproposed | `repair_of_old_data_takes_missed_updates_from_their_only_readable_replica`, `repair_of_old_data_takes_missed_updates_from_two_damaged_replicas` |
//! | a move changes its bootstrap source if reproposals fail | `replacement_takes_the_updates_that_the_first_survivor_cannot_read`, `replacement_takes_updates_from_two_damaged_survivors` |
//! | a move does not wait for ever for an old replica to accept its updates | `replacement_ends_although_only_it_can_read_some_updates` |
//! | a quarantine does not wait for other replicas to accept its updates | `repair_of_old_data_ends_although_another_replica_refuses_updates` |
//! | a salvage waits only for the replicas that are quarantined for its partitions | `nodes_with_damage_in_different_partitions_both_repair_it` |
//! | repaired partitions stay so after a restart, and not after a restore | `progress_of_a_quarantine_survives_a_restart_but_not_a_restore`, `restart_does_not_widen_the_quarantine_after_a_flipped_bit` |
//! | a copy of a collection is no second witness | `copy_of_a_wrong_collection_does_not_outvote_the_sound_one`, `copy_is_no_second_witness` |
//! | replicas compare the elements of collections at a common version | `stale_chunks_are_outvoted_and_restored`, `busy_collections_are_compared_without_false_alarms` |
//! | quarantined replicas make up no quorum without the intact ones | `restored_replica_does_not_count_in_a_minority`, `restored_majority_waits_for_the_intact_replica` |
//! | commands wait behind a lock for as long as its batch makes progress, and no longer | `commands_wait_for_a_transaction_that_makes_progress`, `updates_of_a_hot_key_outlast_a_long_transaction_and_run_once`, `stored_write_waits_for_a_long_transaction_and_stays_one_version`, `commands_time_out_and_name_the_script_once_no_progress_is_known` |
//! | grants count only within one request timeout, and a restored replica waits that long before it syncs | `grant_after_the_request_timeout_does_not_count`, `restored_replica_waits_for_the_highest_request_timeout_before_it_syncs` |
//! | a flush locks whole databases until its time is in the topology | `flush_removes_all_of_a_transaction_or_nothing` |
//! | the listing of a transaction compares tombstones | `listing_of_a_transaction_completes_a_partial_delete` |
//! | a large batch awaits its release only at the nodes that were sent it | `node_that_returns_during_a_release_delays_no_transaction` |
//! | a salvage first withdraws the record of a complete expiry index | `lost_entries_are_added_again_after_a_salvage` |
//! | a damaged expiry index is rebuilt, and that is durable before its table is replaced | `keys_expire_although_any_block_of_the_index_is_damaged`, `repair_of_the_index_survives_a_power_loss_at_any_point` |
//! | the reaper skips locked keys | `reaper_spares_a_locked_list_whose_ttl_a_transaction_has_removed` |
//! | a long transaction moves to a log of its own, and reserves its keys | `long_script_delays_only_transactions_on_its_keys`, `long_script_on_a_hot_key_delays_no_other_key`, `transactions_on_a_reserved_key_keep_their_order` |
//! | a grant omits a long string, which is fetched only if it is needed | `commands_that_need_no_value_move_none`, `omitted_strings_are_fetched_once_from_one_replica`, `string_is_read_after_its_ttl_was_changed_without_it` |
//! | a grant omits siblings too, and a committed record keeps them whole | `siblings_move_only_for_a_transaction_that_keeps_or_reads_them` |
//! | a read of a collection that its node does not store runs elsewhere | `every_node_reads_chunked_collections`, `xread_blocks_on_every_node` |
//! | a replica fetches a string that a committed record omits | `replica_that_lacks_an_omitted_string_gets_it` |
//! | a string that was replaced before its fetch is granted whole | `transaction_that_reads_an_omitted_string_finishes_beside_its_writers` |
//! | a replica defers the grant of a cold key | `cold_keys_delay_only_their_own_transaction` |
//! | the lookup of subscribers takes place during the round of locking | `publish_adds_one_round_trip_to_multi` |
//! | a script waits only for the numbers of receivers that it uses | `publish_adds_one_round_trip_to_a_script_that_discards_the_count` |
//! | an early commit holds only if another replica has the executor's records | `batch_that_has_missed_a_set_runs_again_and_later_ones_back_off`, `transaction_that_only_reads_sees_a_set_that_its_executor_lacks` |
//! | a restart turns an executor's mark into locks | `executor_that_crashes_after_a_commit_hides_no_write`, `executor_that_was_idle_restarts_without_locks` |
//! | **13 Backups** | |
//! | views are opened under a lock on all databases, and read from a majority | `backups_show_one_moment_under_faults`, `backups_show_one_moment_under_churn` |
//! | a range is skipped only if every replica of the earlier snapshot reports no change | `backup_has_a_write_that_its_own_node_has_missed`, `backup_reads_everything_while_a_replica_cannot_report_its_changes` |
//! | a node whose disk fills drops its snapshot, and says so | `backup_continues_until_a_majority_has_dropped_its_snapshot` |
//! | a range that a node has released is an error, and never empty | `released_slots_cannot_be_read_through_any_node` |
//! | a flush counts as a change of its database | `backup_omits_keys_that_were_purged_reaped_or_flushed` |
//! | a move or a step of the clocks counts as a change of everything | `backup_reads_everything_after_partitions_have_moved`, `backup_reads_everything_after_the_clocks_were_stepped` |
//! | a snapshot that nobody reads is closed | `abandoned_snapshots_expire` |
//! | a step has the acknowledged writes, and each transaction whole | `steps_show_one_moment_under_faults`, `steps_show_one_moment_under_churn` |
//! | a step lists keys only from a majority of trusted replicas | `step_has_a_write_that_only_the_restarted_replicas_have_logged`, `follower_reads_everything_once_the_wal_is_gone` |
//! | a key is listed again until a majority has its write | `step_drops_a_write_that_was_lost_with_its_only_replica`, `replica_that_has_missed_a_step_lists_its_earlier_write_again` |
//! | a replica is trusted only after a sync | `step_has_a_write_that_a_replica_had_before_its_first_mark` |
//! | flushes come first in a step | `step_names_flushed_databases_and_lists_only_later_writes` |
//! | **14 Keyspace events and invalidations** | |
//! | events are published in the order of their writes, up to the members' watermarks | `events_of_a_key_keep_their_order_over_slow_links` |
//! | plain writes go to the leader while events are wanted | `events_of_racing_writes_end_with_the_winner` |
//! | `expired` takes the reports of a majority | `replica_that_missed_persist_publishes_no_expiry` |
//! | a node that hears nothing from a member invalidates everything | `isolated_node_invalidates_everything` |
//! | a script's executor reports the keys of its last attempt | `scripts_track_the_keys_that_they_read` |
//! | a node keeps the changes that arrive while a script runs | `change_before_a_script_has_reported_its_keys_is_not_missed` |
//! | replicas store a transaction's records in the order of its writes | `invalidations_come_in_the_order_of_the_keys` |
//! | **15 Cancellation** | |
//! | one job stores, applies and publishes a topology | `cancelled_adoption_is_not_repeated_over_later_writes` |
//! | the executor logs the events of a forwarded transaction | `committed_transaction_publishes_its_events_although_its_request_was_dropped` |
//! | a batch of evictions outlives its request | `evictions_are_reported_although_their_request_was_dropped` |
//! | a cancelled start of a backup closes its views | `dropped_start_of_a_backup_leaves_no_snapshot_open` |

pub(crate) mod checkers;
mod oracle;
pub(crate) mod scenarios;
pub(crate) mod sim;
