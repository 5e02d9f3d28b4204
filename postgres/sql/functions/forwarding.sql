-- Signals that outlast their run, and the report of signals that nobody has read.
--
-- A forwarded signal belongs to the name: its `run` is handover.any_run(). So its key and its place
-- in the order hold across runs, and no sender has to know which run will read it. `for_run` is the
-- run whose cancellation drops the signal, and `has_started` says that this run was started for it.
-- Both the end of a run and a sender leave a row in handover.signalled. Whichever commits last makes
-- a poll call handover.settle_signals.

create or replace function handover.any_run() returns uuid language sql immutable as $$
    select 'ffffffff-ffff-ffff-ffff-ffffffffffff'::uuid
$$;

-- Stores a forwarded signal, and starts `next` if the name has no run. An ended run is replaced at once
-- with `again`, and otherwise by a poll. The outcome is 'stored', 'repeated', 'full', or 'kind' if the
-- name has a live run of another kind.
create or replace function handover.forward_signal(
    next handover.follow_ups, again boolean, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text,
    out outcome text, out the_kind text
) language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    t handover.found_task := handover.find_task(next.name);
    is_live boolean := coalesce(not t.has_ended and not t.is_cancelling, false);
    starts boolean := t.run is null or (t.has_ended and again);
    the_size integer := coalesce(octet_length(a_value), octet_length(a_json::text))
        + coalesce(octet_length(next.args), octet_length(next.args_json::text));
    -- The signals of an ended run take no room from the next run.
    inbox uuid := case when is_live then t.run end;
begin
    the_kind := case when is_live then t.kind else next.kind end;
    next.run := handover.run_after(t.run, next.run);
    next.nodes := handover.traced_nodes(a_trace);
    if the_kind <> next.kind then
        outcome := 'kind';
        return;
    elsif handover.is_inbox_full(next.name, inbox, the_size) and not handover.has_reserve(next.name, inbox, a_signal, the_size) then
        outcome := 'full';
    end if;
    -- A serializable transaction learns of a repeat from the insert.
    if outcome is not null or not handover.is_serializable() then
        if exists (select from handover.signals where name = next.name and run in (t.run, handover.any_run()) and id = a_id) then
            outcome := 'repeated';
        end if;
        if outcome is not null then
            return;
        end if;
    end if;
    insert into handover.signals (name, run, id, signal, value, value_json, size, trace, next_kind, next_args, next_json, for_run, has_started)
    values (next.name, handover.any_run(), a_id, a_signal, a_value, a_json, the_size, a_trace, next.kind, next.args, next.args_json,
        case when starts then next.run else inbox end, starts)
    on conflict do nothing;
    outcome := case when found then 'stored' else 'repeated' end;
    if found then
        insert into handover.signalled (name, run) values (next.name, coalesce(t.run, next.run));
        if starts and t.stage = 'failed' and not t.has_undo then
            perform handover.set_aside(next.name);
        end if;
        perform handover.create_run(next, null, again, false) where starts;
    end if;
end $$;

-- Forwards a signal for a user's transaction. Returns the outcome, and for 'kind' on a second line that kind.
create or replace function handover.forward_signal_3(
    a_name text, a_run uuid, a_kind text, a_args bytea, a_args_json jsonb, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text
) returns text language plpgsql as $$
declare
    sent record;
begin
    sent := handover.forward_signal((a_name, a_run, a_kind, a_args, a_args_json, null, null, null, null, null),
        false, a_id, a_signal, a_value, a_json, handover.trace(a_trace));
    return sent.outcome || case when sent.outcome = 'kind' then chr(10) || sent.the_kind else '' end;
end $$;

-- Makes the forwarded signals of a cancelled run ordinary ones, which are deleted with the run.
create or replace function handover.drop_forwarded(a_name text, a_run uuid) returns void language plpgsql as $$
begin
    with dropped as (
        delete from handover.signals where name = a_name and run = handover.any_run() and for_run = a_run and not is_consumed
        returning id, signal, value, value_json, size, number
    )
    insert into handover.signals (name, run, id, signal, value, value_json, size)
    select a_name, a_run, id, signal, value, value_json, size from dropped order by number on conflict do nothing;
end $$;

-- Deals with the signals of a run that has just ended. `holder` is its last owner and lease.
create or replace function handover.close_inbox(a_name text, a_run uuid, a_kind text, is_cancelled boolean, holder text)
returns void language plpgsql as $$
declare
    both_ constant uuid[] := array[a_run, handover.any_run()];
begin
    -- A user's older snapshot may lack signals, so a poll always looks.
    if not is_cancelled or current_setting('transaction_isolation') = 'read committed' then
        if not exists (select from handover.signals where name = a_name and run = any (both_) and not is_consumed) then
            return;
        end if;
        perform handover.consume_signals(a_name, a_run, array(
            select id from handover.signals where name = a_name and run = any (both_) and not is_consumed and read_by = holder));
        -- The next run may have the same owner and lease as an earlier holder of this one.
        update handover.signals set read_by = null where name = a_name and run = handover.any_run() and not is_consumed and read_by is not null;
        if is_cancelled then
            perform handover.drop_forwarded(a_name, a_run);
        elsif exists (select from handover.signals where name = a_name and run = handover.any_run() and for_run = a_run and is_consumed) then
            -- A run that reads forwarded signals is worth starting again for the rest.
            update handover.signals set has_started = false where name = a_name and run = handover.any_run() and not is_consumed;
        end if;
        if not exists (select from handover.signals where name = a_name and run = any (both_) and not is_consumed) then
            return;
        end if;
    end if;
    insert into handover.signalled (name, run, ended_kind) values (a_name, a_run, a_kind);
end $$;

-- The same for runs that have finished or failed. Few have signals, so one search serves them all.
create or replace function handover.close_inboxes(names text[]) returns void language plpgsql as $$
begin
    perform handover.close_inbox(t.name, t.run, t.kind, false, t.owner || '/' || t.lease)
    from unnest(array(select distinct name from handover.signals where name = any (names) and not is_consumed)) s (name),
        lateral (select name, run, kind, owner, lease from handover.tasks where name = s.name collate "C" limit 1) t;
end $$;

-- Runs when a run is cancelled, by whichever route. The role that cancels may have no right to signals.
create or replace function handover.close_cancelled_inbox() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    perform handover.close_inbox(new.name, new.run, new.kind, true, new.owner || '/' || new.lease);
    return null;
end $$;

-- Deals with the signals of a run that has ended or is gone, and starts the next run if a forwarded
-- signal asks for that. The caller has locked the name's row. Returns the number of signals that are
-- newly known to stay unread, or null if another transaction is in the way.
create or replace function handover.settle_signals(a_name text, a_run uuid) returns integer language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    next uuid;
    unread integer;
    stranded integer := 0;
begin
    select run, stage, delete_after is not null as has_ended, previous_run, previous_stage into t from handover.tasks where name = a_name;
    if (t.run = a_run and t.stage = 'cancelled') or (t.previous_run = a_run and t.previous_stage = 'cancelled') then
        perform handover.drop_forwarded(a_name, a_run);
    elsif t.previous_run = a_run then
        update handover.signals set for_run = t.run where name = a_name and run = handover.any_run() and for_run = a_run and not is_consumed;
    end if;
    update handover.signals set is_reported = true where name = a_name and run = a_run and not is_consumed and not is_reported;
    get diagnostics unread = row_count;
    if t.run is distinct from a_run then
        delete from handover.signals where name = a_name and run = a_run;
    end if;
    if not t.has_ended then
        return unread;
    elsif exists (select from handover.signals where name = a_name and run = handover.any_run() and not is_consumed
        and (has_started and for_run = coalesce(t.run, a_run)) is not true) then
        next := handover.new_run_id();
        insert into handover.follow_ups (name, run, kind, args, args_json, nodes)
        select a_name, handover.run_after(t.run, next), next_kind, next_args, next_json, handover.traced_nodes(trace)
        from handover.signals where name = a_name and run = handover.any_run() and not is_consumed
        order by (has_started and for_run = coalesce(t.run, a_run)) is true, number limit 1
        on conflict do nothing;
        select handover.run_after(t.run, run) into next from handover.follow_ups where name = a_name;
        update handover.signals set for_run = next, has_started = true, is_reported = false, read_by = null
        where name = a_name and run = handover.any_run() and not is_consumed;
        if not handover.promote(a_name) then
            raise lock_not_available;
        end if;
        -- The child of a cancelled parent is created as cancelled.
        if exists (select from handover.tasks where name = a_name and run = next and stage = 'cancelled') then
            insert into handover.signalled (name, run) values (a_name, next);
        end if;
    else
        update handover.signals set is_reported = true where name = a_name and run = handover.any_run() and not is_consumed and not is_reported;
        get diagnostics stranded = row_count;
        delete from handover.signals where name = a_name and run = handover.any_run() and is_reported and t.run is null;
    end if;
    return unread + stranded;
exception when lock_not_available then
    return null;
end $$;
