-- Version 4 of the schema. Nodes that know only an earlier version keep working. Apply this file in one transaction.
-- Nothing here scans or rewrites a table, so the locks are brief whatever the tables' sizes.

do $$
declare
    patience text := current_setting('lock_timeout');
    tables constant regclass[] := array['handover.meta', 'handover.sessions', 'handover.tasks'];
    -- A statement that waits behind an attempt for longer could be aborted as part of a deadlock.
    longest interval := current_setting('deadlock_timeout')::interval * 0.7;
    deadline timestamptz;
    one regclass;
begin
    perform set_config(name, '0', true) from pg_settings where name = 'transaction_timeout';
    perform pg_advisory_xact_lock(1751215716, 1);
    if (select version from handover.meta) <> 3 then
        raise exception 'handover: the schema is not at version 3' using errcode = 'duplicate_object';
    elsif not pg_has_role((select relowner from pg_class where oid = 'handover.tasks'::regclass), 'usage') then
        raise exception 'handover: the role % does not own the schema''s tables, and cannot migrate them: apply the output of `handover-schema --version 4` as their owner',
            current_user using errcode = 'object_not_in_prerequisite_state';
    end if;
    begin
        -- Autovacuum yields only to a request that has waited for deadlock_timeout. This lock delays no
        -- reads or writes, so it can wait that long, and also for a vacuum that does not yield.
        perform set_config('lock_timeout', '5min', true);
        execute format('lock table %s in share update exclusive mode', array_to_string(tables, ', '));
        -- Every other statement queues behind a request for these locks, so each attempt is short.
        -- Polls lock the tables in the same order.
        for attempt in 1 .. 14 loop
            begin
                deadline := clock_timestamp() + least(attempt * interval '50 ms', longest);
                foreach one in array tables loop
                    perform set_config('lock_timeout', greatest(1, date_part('epoch', deadline - clock_timestamp()) * 1000)::integer::text, true);
                    execute format('lock table %s in access exclusive mode', one);
                end loop;
                perform set_config('lock_timeout', patience, true);
                return;
            exception when lock_not_available or deadlock_detected then
                perform pg_sleep(1);
            end;
        end loop;
    exception when lock_not_available then
        -- Reported below.
    end;
    raise exception 'handover: the migration to version 4 cannot lock handover.tasks, which the server processes % use: end their transactions, and try again',
        (select array_agg(distinct pid) from pg_locks where granted and pid <> pg_backend_pid() and relation = any (tables)
            and database = (select oid from pg_database where datname = current_database()))
        using errcode = 'lock_not_available';
end $$;

---------------------------------------------------------------------------------------------------
-- Tables

-- `awaits_turn`, `awake_at` and `lived_ms` are about suspects: see `Suspect`. Read `report` with handover.report_of.
alter table handover.tasks add awaits_turn boolean, add awake_at timestamptz, add lived_ms bigint, add report jsonb;

alter table handover.meta alter version set default 4;

-- See functions/retentions.sql.
create table handover.retentions (kind text collate "C" primary key, retention interval not null);

-- See functions/undo_queue.sql. Indexes on handover.tasks would have to read that table.
create table handover.undo_queue (
    name text collate "C" not null, run uuid not null, kind text collate "C" not null, limit_key text collate "C", limit_max integer,
    priority integer not null, number bigint not null, is_sleeper boolean not null, is_blocked boolean not null
);
create index undo_queue_ready on handover.undo_queue (kind, priority desc, number) where not is_blocked;
create index undo_queue_lined_up on handover.undo_queue (limit_key, kind, limit_max, priority desc, number) where limit_key is not null;
alter table handover.undo_queue replica identity full;

---------------------------------------------------------------------------------------------------
-- Functions

-- BEGIN GENERATED FUNCTIONS
create or replace function handover.allowed_starts(a_key text, out starts bigint, out turn_us bigint, out interval_us bigint)
language plpgsql as $$
declare
    is_paused boolean;
begin
    select bool_or(topic = 'paused_key'), max(c.interval_us) into is_paused, interval_us
    from handover.controls c where topic in ('paused_key', 'rate') and name = a_key;
    if interval_us is not null then
        select * into starts, turn_us, interval_us from handover.rated_starts(a_key);
    end if;
    if is_paused then
        turn_us := case when starts = 0 then turn_us end;
        starts := 0;
    end if;
end $$;

create or replace function handover.allowed_undos(a_key text, a_kind text, a_max integer) returns integer language plpgsql as $$
begin
    if handover.held_back_until(a_kind, a_key) > handover.now_us() then
        return 0;
    end if;
    return greatest(0, least(256, (handover.rated_starts(a_key)).starts,
        case when a_max < handover.no_limit() then a_max - handover.started_with(a_key) end));
end $$;

create or replace function handover.apply_all(
    op text, retention interval, names text[], runs uuid[], states text[], seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
set enable_sort = on set enable_bitmapscan = on as $$
begin
    perform handover.begin_command(seen);
    select array_agg(s.name) filter (
            where t.run = s.run and keeper is null and handover.state_of(stage, paused, quarantine, keeper) = s.state and case op
                when 'cancel' then case when undo is null then delete_after is null else cancelling is null end
                    or (stage = 'failed' and handover.has_open_descendants(s.name, s.run))
                when 'retry' then stage = 'failed' and not handover.has_cancelled_parent(s.name)
                when 'pause' then stage = 'started' and not paused and cancelling is null
                when 'resume' then stage = 'started' and paused
            end),
        count(*) filter (where t.run is null and s.run = (select run from handover.tasks where name = s.name))
    into names, locked
    from unnest(names, runs, states) s (name, run, state) left join lateral (
        select run, stage, paused, quarantine, keeper, delete_after, cancelling, undo
        from handover.tasks where name = s.name for update skip locked
    ) t on true;
    changed := coalesce(cardinality(names), 0);
    if changed = 0 then
        return;
    elsif op = 'cancel' then
        perform handover.cancel_runs(names, retention);
    elsif op = 'retry' then
        perform handover.retry_runs(names);
    elsif op = 'resume' then
        perform handover.resume_runs(names);
    else
        update handover.tasks set paused = true where name = any (names);
    end if;
end $$;

create or replace function handover.aside_name(name text, tag text) returns text language sql stable as $$
    select case when octet_length(name) <= 239 then name else (
        -- The first 59 characters, also if the database's encoding is SQL_ASCII.
        select convert_from(substr(bytes, 1, at), 'UTF8') || '...'
        from convert_to(name, 'UTF8') bytes, generate_series(0, 239) at
        where get_byte(bytes, at) >> 6 <> 2 order by at offset 59 limit 1
    ) end || '.failed-' || tag
$$;

create or replace function handover.cancel_by_name(name text, undoes boolean) returns boolean
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    -- For kinds that no node has recorded.
    retention constant interval := '7 days';
    task handover.found_task;
    is_fenced boolean;
begin
    -- Repeats only if another transaction changes the row meanwhile.
    loop
        task := handover.find_task(name);
        task.has_ended := task.has_ended and not task.has_undo
            and not (task.stage = 'failed' and handover.has_open_descendants(name, task.run));
        exit when task.has_ended is not false;
        select t.ctid into task.at from handover.tasks t
        where t.ctid = task.at and t.run = task.run and (t.delete_after is null or t.stage = 'failed') for no key update;
        exit when found;
    end loop;
    if task.is_cancelling and not undoes then
        -- The follow-up waits for this very end.
        insert into handover.chores (what, name) values ('follow_up', cancel_by_name.name);
    elsif not handover.is_serializable() then
        perform handover.drop_follow_ups(array[name]);
    elsif task.run is not null then
        perform handover.remove_follow_up(name);
    end if;
    if task.has_ended is not false then
        return false;
    elsif task.has_undo and undoes then
        perform handover.request_undo(array[task.at], retention);
        -- A child that is being created now is cancelled before the first undo.
        perform handover.cascade(name, task.run, retention, null);
        return true;
    end if;
    -- The stronger lock conflicts with transactions that are fenced or create a child, and keeps them out.
    perform from handover.tasks t where t.ctid = task.at for update skip locked;
    is_fenced := not found;
    if handover.is_serializable() then
        perform handover.finish_cancelled_at(task.at, retention, is_fenced);
    else
        if task.has_undo then
            update handover.tasks t set undo = null, commands = handover.with_command(t.commands, 'cancel without undo') where t.ctid = task.at;
        end if;
        perform handover.finish_cancelled(array[name], retention, null);
        update handover.tasks t set has_open_fence = true where t.name = cancel_by_name.name and is_fenced;
    end if;
    perform handover.cascade(name, task.run, retention, null);
    if is_fenced then
        perform handover.revoke_token(name, task.run);
        insert into handover.chores (what, name, run, retention) values ('cancel', cancel_by_name.name, task.run, retention);
    end if;
    -- Never skipped, because the caller's transaction may commit much later.
    perform pg_notify('handover', '');
    return true;
end $$;

create or replace function handover.cancel_descendants(a_name text, a_run uuid, retention interval, most integer, out ended integer, out is_done boolean)
language plpgsql as $$
declare
    -- '0' is the character after '/'.
    low text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '/';
    high text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '0';
    detached constant text := '[+][0-9a-f]{8}/';
    names text[];
begin
    names := array(
        select name from handover.tasks
        where name >= low and name < high and substr(name, length(low)) !~ detached
            and case when undo is null then delete_after is null else command is distinct from 'cancel' end
        order by name limit most for update skip locked);
    ended := cardinality(names);
    if ended > 0 then
        perform handover.drop_follow_ups(names), handover.finish_cancelled(names, retention, null);
    end if;
    -- A new snapshot, which has the children that were created before their parents were locked.
    perform from handover.tasks
    where name >= low and name < high and substr(name, length(low)) !~ detached
            and case when undo is null then delete_after is null else command is distinct from 'cancel' end
    order by name limit 1;
    is_done := not found;
end $$;

create or replace function handover.cancel_runs(names text[], retention interval) returns void language plpgsql as $$
declare
    parent record;
    budget integer := 2000;
begin
    for parent in
        select name, run from handover.tasks t where name = any (names) and (
            select min(name) from handover.tasks
            where name >= handover.first_name(t.name, t.run) || '~' || handover.tag(t.run) || '/'
                and name < handover.first_name(t.name, t.run) || '~' || handover.tag(t.run) || '0'
        ) is not null
    loop
        perform handover.cascade(parent.name, parent.run, retention, least(budget, 50));
        budget := greatest(0, budget - 50);
    end loop;
    -- Some of the runs may have ended as descendants.
    if found then
        names := array(select name from handover.tasks where name = any (names) and (delete_after is null or stage = 'failed'));
    end if;
    perform handover.drop_follow_ups(array(
        select name from handover.follow_ups f
        where name = any (names) and (select cancelling is null from handover.tasks where name = f.name)));
    perform handover.finish_cancelled(names, retention, null);
end $$;

create or replace function handover.checkpoint(me text, generation bigint, requests handover.request[], states bytea[], data bytea[])
returns setof handover.reply language plpgsql as $$
declare
    t record;
    r handover.request;
    reply handover.reply;
    same_generation boolean;
    is_owner boolean;
    is_end boolean;
    -- The accepted requests, each with its new epoch, and without the number of an outdated checkpoint.
    kept handover.request[];
    ended handover.request[];
    cancelled handover.request[];
    obeyed text[];
    sleeps_briefly boolean := false;
    has_begun_undo boolean := false;
    cancelled_sleepers text[];
begin
    -- Only an end conflicts with fenced transactions, and keeps them out.
    for t in
        select q as request, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling, command, undo
            from handover.tasks where name = q.name for no key update skip locked
        ) row_ on true where q.op in ('keep', 'release', 'sleep')
        union all
        select q, row_.* from unnest(requests) q left join lateral (
            select run, stage, owner, lease, epoch, held, seq, output, error, delete_after, cancelling, command, undo
            from handover.tasks where name = q.name for update skip locked
        ) row_ on true where q.op not in ('keep', 'release', 'sleep')
    loop
        r := t.request;
        reply := (r.at, null, null, null, null, null, null, null);
        same_generation := coalesce(t.epoch >> 40 = generation, false);
        is_owner := coalesce(same_generation and t.owner = me and t.lease = r.lease, false);
        is_end := r.op in ('finished', 'failed', 'cancelled');
        if t.run is distinct from r.run then
            reply.answer := handover.refusal(r);
            -- The answer to this end was lost, and a follow-up has replaced the row since.
            if is_end and exists (select from handover.tasks
                where name = r.name and (previous_run, previous_stage, previous_owner) = (r.run, r.op, me)) then
                reply := (r.at, r.op, null, r.more->>'error', null, null, null, data[r.at]);
            end if;
        elsif t.delete_after is not null then
            reply := (r.at, t.stage, null, t.error, null, null, null, t.output);
        elsif r.op = 'sleep' and same_generation and t.owner = me and t.lease is null then
            reply := (r.at, 'holds', t.epoch, null, null, null, null, null);
        elsif (case
            when r.lease is null then same_generation and t.held and r.op <> 'cancelled'
            -- A claim after a sleep, or a delayed one, may have the same lease as the claim before.
            when is_owner then r.epoch >> 40 = generation and r.epoch < t.epoch
            else (t.owner, t.lease) is distinct from (me, r.lease) and (same_generation or t.epoch > r.epoch)
        end) then
            reply.answer := 'held';
            reply.text_ := t.owner;
        else
            if r.lease is not null then
                r.epoch := case when is_owner then t.epoch else handover.next_epoch(generation, t.epoch) end;
                if r.epoch is null then
                    reply.answer := 'busy';
                    return next reply;
                    continue;
                end if;
                r.seq := case when r.seq >= t.seq and r.op <> 'finished' then r.seq end;
                if r.seq is not null and r.more ? 'delta' then
                    states[r.at] := handover.store_delta(r.name, r.more->'delta', states[r.at]);
                    if states[r.at] is null then
                        reply.answer := 'no_base';
                        return next reply;
                        continue;
                    end if;
                end if;
                -- An older node does not name the stage of the state that it writes back.
                if r.seq is not null and r.more ? 'undo' then
                    t.undo := r.more->>'undo';
                    has_begun_undo := has_begun_undo or (t.undo <> 'pending' and t.cancelling is null);
                end if;
                if r.op = 'sleep' and r.more->'signals' <> '[]' and handover.has_signal(r.name, r.run, handover.texts(r.more->'signals')) then
                    r.more := r.more || '{"delay_s": 0}';
                end if;
                -- A mere question writes nothing, nor does an end that handover.finish writes.
                if not (is_owner and t.held and r.seq is null and (is_end or (r.op = 'keep' and r.more is null))) then
                    kept := kept || r;
                end if;
            end if;
            if r.op = 'cancelled' then
                cancelled := cancelled || r;
                reply.answer := 'cancelled';
            -- A failure must not undo a cancel: a retry would continue the run.
            elsif r.op = 'finished' or (is_end and (t.cancelling is null or t.undo = 'done')) then
                ended := ended || r;
                reply := (r.at, r.op, null, r.more->>'error', null, null, null, data[r.at]);
            elsif r.op <> 'keep' and t.cancelling is not null and t.undo is null then
                obeyed := obeyed || r.name::text;
                reply.answer := 'cancelled';
            else
                -- A command in the answer makes the node poll at once.
                reply := (r.at, 'holds', r.epoch, case when r.op = 'keep' then nullif(t.command, 'resume') end, null, null, null, null);
                sleeps_briefly := sleeps_briefly or (r.op = 'sleep' and (t.cancelling is not null or (r.more->>'delay_s')::float8 < 2));
                if r.op = 'sleep' and t.cancelling is not null then
                    cancelled_sleepers := cancelled_sleepers || r.name::text;
                end if;
            end if;
        end if;
        return next reply;
    end loop;
    if kept is not null then
        update handover.tasks row_
        set stage = 'started', owner = me, epoch = k.epoch, held = k.op not in ('release', 'sleep'), retried = false,
            keeper = case when k.op <> 'sleep' then me end,
            -- A poll's claim that goes back without a state must not count as a crash.
            lease = case when k.op = 'sleep' then null
                when k.op = 'release' and k.lease = 0 and row_.was_claimed_by_poll and k.seq is null and row_.state is null then null
                else k.lease end,
            wake_at = case when k.op <> 'sleep' then null when row_.cancelling is not null then 'epoch'
                else clock_timestamp() + (k.more->>'delay_s')::float8 * interval '1 second' end,
            undo = coalesce(case when k.seq is not null then k.more->>'undo' end, row_.undo),
            listens = k.op = 'sleep' and (k.more->>'listens')::boolean,
            awaits = case when k.op = 'sleep' and k.more->'signals' <> '[]' then handover.texts(k.more->'signals') end,
            error = case when k.op = 'sleep' then k.more->>'error' end,
            deaths = case when k.op in ('release', 'sleep') or k.seq > row_.seq then 0 else row_.deaths end,
            crashed_revisions = case when k.seq > row_.seq and row_.quarantine is null then null else row_.crashed_revisions end,
            is_waiting = coalesce((k.more->>'waiting')::boolean, row_.is_waiting),
            awaits_turn = case when k.more ? 'waiting' then k.more ? 'turn' else row_.awaits_turn end,
            awake_at = case when k.more ? 'waiting' then now() else row_.awake_at end,
            seq = coalesce(k.seq, row_.seq), state = case when k.seq is null then row_.state else states[k.at] end
        from unnest(kept) k
        where row_.name = any (array(select name from unnest(kept))) and row_.name = k.name;
        if cancelled_sleepers is not null then
            perform handover.queue_undos(array(select ctid from handover.tasks where name = any (cancelled_sleepers)));
        end if;
        -- A run that has begun to undo by itself keeps its follow-up, and its end names the retention.
        if has_begun_undo then
            update handover.tasks set cancelling = interval '7 days', paused = false, command = null
            where name = any (array(select name from unnest(kept))) and undo <> 'pending' and cancelling is null;
        end if;
    end if;
    if ended is not null then
        perform handover.finish(array_agg(name), array_agg(op), array_agg(data[at]), array_agg(more->>'error'),
            array_agg(handover.retention(more)))
        from unnest(ended);
        perform handover.close_inboxes(array(select name::text from unnest(ended)));
        -- A finished run keeps its last progress, and a flow its record, in the place of its state.
        if exists (select from unnest(ended) e where e.op = 'finished' and states[e.at] is not null) then
            update handover.tasks row_ set state = states[e.at] from unnest(ended) e
            where row_.name = any (array(select name from unnest(ended))) and row_.name = e.name
                and e.op = 'finished' and states[e.at] is not null;
        end if;
    end if;
    if obeyed is not null then
        perform handover.obey_cancellations(me, obeyed);
    end if;
    foreach r in array coalesce(cancelled, '{}') loop
        if (select delete_after is null from handover.tasks where name = r.name) then
            -- Only the holder ends a run with undos. If another node has ended it in gossip, it starts again.
            update handover.tasks
            set undo = case when r.lease is null then undo end, retried = true, keeper = case when held then keeper end
            where name = r.name and undo is not null;
            perform handover.cancel_run(r.name, r.run, handover.retention(r.more), case when r.lease is not null then me end);
        end if;
    end loop;
    -- The nodes learn of a later wake time from their next heartbeat.
    if sleeps_briefly then
        perform handover.notify();
    end if;
end $$;

create or replace function handover.claim(me text, generation bigint, requests handover.request[])
returns setof handover.reply language plpgsql as $$
declare
    t record;
    reply handover.reply;
    -- The store cannot have forgotten a later claim than the last one that it knows.
    same_generation boolean;
    is_repeated boolean;
    offer_is_current boolean;
    -- The cluster did not know the run, so only the store can count its crashes.
    is_fresh boolean;
    is_paused boolean;
    the_deaths integer;
    the_quarantine text;
    the_revisions text[];
    names text[];
    leases bigint[];
    epochs bigint[];
    all_deaths integer[];
    revisions text[];
    accepted_offers boolean[];
    began timestamptz := clock_timestamp();
    cancelled text[];
begin
    for t in
        select r as request, r.at, r.name, r.run = row_.run as is_locked, r.lease as new_lease, r.more, row_.*,
            (r.more->>'offer_seq')::bigint as offer_seq, r.more->>'offer_writer' as offer_writer,
            (r.more->>'offer_lease')::bigint as offer_lease
        from unnest(requests) r left join lateral (
            select run, stage, owner, lease, epoch, held, paused, deaths, seq, state, output, error, delete_after, cancelling,
                offer_epoch, command, quarantine, revision, crashed_revisions, stays_paused, is_waiting, awaits_turn, lived_ms, undo
            from handover.tasks where name = r.name for update skip locked
        ) row_ on true
    loop
        reply := (t.at, null, null, null, null, null, null, null);
        same_generation := coalesce(t.epoch >> 40 = generation, false);
        is_repeated := coalesce(same_generation and t.owner = me and t.lease = t.new_lease, false);
        is_fresh := (t.more->>'fresh')::boolean and not is_repeated;
        if t.is_locked is not true then
            reply.answer := handover.refusal(t.request);
        -- To assemble the deltas of a whole batch could take longer than the node waits.
        elsif octet_length(t.state) = 0 and clock_timestamp() > began + interval '1 second' then
            reply.answer := 'busy';
        elsif t.delete_after is not null and (t.stage = 'failed' and (t.more->>'revives')::boolean) is not true then
            reply := (t.at, t.stage, null, t.error, null, t.seq, handover.whole_state(t.name, t.state), t.output);
        elsif (case when t.owner = me then same_generation and t.lease > t.new_lease
            else t.held and t.owner is distinct from t.more->>'over' end) then
            reply.answer := 'held';
            reply.text_ := t.owner;
        elsif t.cancelling is not null and t.undo is null then
            cancelled := cancelled || t.name::text;
            reply.answer := 'cancelled';
        else
            is_paused := t.paused;
            the_quarantine := t.quarantine;
            the_revisions := coalesce(t.crashed_revisions, case when t.quarantine is not null then array[''] end);
            -- An older release has named no revision, so its quarantine holds for the first one that meets it.
            if is_fresh and t.quarantine is not null and the_revisions[cardinality(the_revisions)] = '' then
                the_revisions := handover.with_revision(the_revisions, t.more->>'revision');
            end if;
            the_deaths := case when not is_fresh or t.paused or t.lease is null or t.awaits_turn then t.deaths
                when t.is_waiting then 0 else t.deaths + 1 end;
            if is_fresh and the_deaths >= (t.more->>'max_deaths')::integer then
                t.stays_paused := t.paused and (t.quarantine is null or t.stays_paused);
                is_paused := true;
                the_quarantine := format('its nodes died %s times in a row before its next checkpoint', t.more->>'max_deaths');
                the_revisions := handover.with_revision(the_revisions, t.revision);
            end if;
            -- Another revision may have the fix. A cluster that knows the run has its own rules for a quarantine.
            if the_quarantine is not null and not (is_fresh and coalesce(t.more->>'revision', '') = any (the_revisions)) then
                is_paused := is_paused and t.stays_paused;
                the_quarantine := null;
                the_deaths := case when is_fresh then 0 else the_deaths end;
            end if;
            if t.command = 'pause' and not is_repeated then
                -- The claimant keeps the paused task, so the resume must reach it.
                update handover.tasks
                set keeper = case when wake_at is null and not held then me else keeper end, quarantine = the_quarantine, deaths = the_deaths,
                    crashed_revisions = the_revisions
                where name = t.name;
                reply.answer := 'paused';
            elsif is_fresh and is_paused then
                update handover.tasks
                set paused = true, deaths = 0, quarantine = the_quarantine, crashed_revisions = the_revisions, stays_paused = t.stays_paused
                where name = t.name;
                reply.answer := 'paused';
            end if;
            if reply.answer = 'paused' then
                return next reply;
                continue;
            end if;
            reply.epoch := case when is_repeated then t.epoch else handover.next_epoch(generation, t.epoch) end;
            if reply.epoch is null then
                reply.answer := 'busy';
                return next reply;
                continue;
            end if;
            names := names || t.name::text;
            leases := leases || t.new_lease;
            epochs := epochs || reply.epoch;
            all_deaths := all_deaths || the_deaths;
            revisions := revisions || (t.more->>'revision');
            if the_revisions is distinct from t.crashed_revisions then
                update handover.tasks set crashed_revisions = the_revisions where name = t.name;
            end if;
            offer_is_current := t.offer_seq >= t.seq and case
                -- The answer was lost, and the row has since named the claimant as its owner.
                when t.offer_epoch = reply.epoch then true
                -- There is no earlier owner to compare with.
                when t.owner is null or t.offer_writer is null then true
                -- The checkpoint of a sleep is the newest, unless a failover has lost a later one.
                when t.lease is null then not same_generation and t.offer_seq > t.seq
                when t.offer_writer = t.owner then t.offer_lease >= t.lease
                -- A failover has lost the later claim.
                else not same_generation and t.offer_lease > t.lease
            end;
            accepted_offers := accepted_offers || offer_is_current;
            reply := case when offer_is_current then (t.at, 'holds', reply.epoch, null, null, null, null, null)::handover.reply
                else (t.at, 'holds_from', reply.epoch, null, null, t.seq, handover.whole_state(t.name, t.state), null)::handover.reply end;
            -- Not after one crash, because the count also rises when all nodes restart cleanly.
            reply.text_ := case when the_deaths <= 1 then null
                when t.more ? 'takes_turns' then concat_ws(' ', 'suspect', the_deaths, t.lived_ms) else 'suspect' end;
        end if;
        return next reply;
    end loop;
    if names is not null then
        update handover.tasks row_
        set stage = 'started', keeper = me, owner = me, lease = c.lease, epoch = c.epoch, deaths = c.deaths,
            revision = c.revision, is_waiting = false, awaits_turn = null,
            awake_at = case when c.deaths > 0 then now() end, lived_ms = case when c.deaths > 1 then row_.lived_ms end,
            -- A claim of a run that sleeps, or waits for its retry, may be a delayed one. The run then
            -- counts as held only from its next write, so that a poll with `again` recovers it.
            held = row_.wake_at is null and (row_.stage = 'started' or not row_.retried),
            offer_epoch = case when c.has_offer then c.epoch else row_.offer_epoch end,
            paused = row_.command is not distinct from 'pause', command = nullif(row_.command, 'resume'),
            quarantine = null, retried = false, wake_at = null, error = null, delete_after = null, ended_ms = null
        from unnest(names, leases, epochs, all_deaths, revisions, accepted_offers) c (name, lease, epoch, deaths, revision, has_offer)
        where row_.name = any (names) and row_.name = c.name collate "C";
    end if;
    if cancelled is not null then
        perform handover.obey_cancellations(me, cancelled);
    end if;
end $$;

create or replace function handover.command(generation bigint, r handover.request) returns handover.reply language plpgsql as $$
declare
    t record;
    is_held boolean;
    takes_cancel boolean;
begin
    select run, kind, stage, held, epoch, paused, listens, wake_at, output, error, delete_after, cancelling, undo into t
    from handover.tasks where name = r.name for no key update skip locked;
    if t.run is distinct from r.run then
        if r.op = 'cancel' and exists (select from handover.follow_ups where name = r.name and run = r.run) then
            perform handover.drop_follow_ups(array[r.name]);
            return (r.at, case when exists (select from handover.follow_ups where name = r.name) then 'busy' else 'cancelled' end,
                null, null, null, null, null, null)::handover.reply;
        end if;
        return (r.at, handover.refusal(r), null, null, null, null, null, null)::handover.reply;
    end if;
    is_held := t.held and t.epoch >> 40 = generation;
    takes_cancel := r.op = 'cancel' and (t.delete_after is null or t.undo is not null
        or (t.stage = 'failed' and handover.has_open_descendants(r.name, r.run)));
    if takes_cancel and r.more ? 'without_undo' then
        perform from handover.tasks where name = r.name for update skip locked;
        if not found then
            return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
        end if;
        update handover.tasks set undo = null, commands = handover.with_command(commands, 'cancel without undo')
        where name = r.name and undo is not null;
        perform handover.cancel_run(r.name, r.run, handover.retention(r.more), null);
        return (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply;
    elsif r.op = 'pause' then
        update handover.tasks set paused = true, stays_paused = true, command = nullif(command, 'pause')
        where name = r.name and t.stage not in ('later', 'blocked', 'ready') and not is_held and t.cancelling is null;
        return (r.at, 'paused', null, null, null, null, null, null)::handover.reply;
    elsif r.op = 'retry' and t.stage = 'failed' then
        if handover.has_cancelled_parent(r.name) then
            return (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply;
        end if;
        perform handover.retry_runs(array[r.name]);
    elsif t.delete_after is not null and not takes_cancel then
        return (r.at, t.stage, null, t.error, null, null, null, t.output)::handover.reply;
    elsif r.more ? 'version' then
        return (r.at, handover.versioned_command(generation, r), null, t.kind, t.run, null, null, null)::handover.reply;
    elsif r.op = 'wake' and t.wake_at > clock_timestamp() and (t.listens or r.more ? 'always') and not t.paused then
        update handover.tasks set wake_at = now() where name = r.name;
        perform handover.notify();
    elsif r.op = 'mark_paused' and t.stage = 'started' and r.more ? 'quarantine' then
        update handover.tasks
        set paused = true, stays_paused = paused and (quarantine is null or stays_paused), quarantine = r.more->>'quarantine',
            crashed_revisions = handover.with_revision(crashed_revisions, revision), command = nullif(command, 'resume')
        where name = r.name;
    elsif r.op = 'mark_paused' and t.stage = 'started' and (t.cancelling is null or t.undo is null) then
        update handover.tasks set paused = true, stays_paused = true, command = nullif(command, 'resume') where name = r.name;
    elsif r.op = 'resume' then
        perform handover.resume_runs(array[r.name]);
        perform handover.notify() where t.paused and t.wake_at is not null;
    elsif r.op = 'cancel' then
        -- The stronger lock conflicts with transactions that are fenced or create a child.
        perform from handover.tasks where name = r.name for update skip locked;
        if not found then
            return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
        elsif not is_held then
            perform handover.cancel_run(r.name, r.run, handover.retention(r.more), null);
            return case when t.undo is null then (r.at, 'cancelled', null, null, null, null, null, null)::handover.reply
                else (r.at, 'run', null, t.kind, t.run, null, null, null)::handover.reply end;
        elsif t.cancelling is null then
            perform handover.drop_follow_ups(array[r.name]);
        end if;
        update handover.tasks set cancelling = handover.retention(r.more) where name = r.name;
        perform handover.cascade(r.name, r.run, handover.retention(r.more), 50);
    end if;
    return (r.at, 'run', null, t.kind, t.run, null, null, null)::handover.reply;
end $$;

create or replace function handover.command_all(
    op text, retention interval, names text[], runs uuid[], states text[], seen bigint,
    out changed integer, out locked integer, out still_paused text[]
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off
set enable_sort = on set enable_bitmapscan = on as $$
declare
    unversioned text[];
    refused integer := 0;
begin
    perform handover.begin_command(seen);
    select array_agg(name) filter (where changes and not is_unversioned), array_agg(name) filter (where changes and is_unversioned),
        count(*) filter (where is_locked), array_agg(name order by name collate "C") filter (where is_unversioned and is_kept)
    into names, unversioned, locked, still_paused
    from (
        select s.name, t.run is null and s.run = (select run from handover.tasks where name = s.name) as is_locked,
            -- Without a command, the run may be parked, and a node would take a resume for leave to lose its state.
            op = 'resume' and command is distinct from 'pause' and quarantine is null as is_unversioned,
            t.run = s.run and left(kind, 9) <> 'handover' || '.' and paused and keeper is not null
                and delete_after is null and cancelling is null as is_kept,
            t.run = s.run and left(kind, 9) <> 'handover' || '.' and case op
                when 'retry' then stage = 'failed' and not handover.has_cancelled_parent(s.name)
                when 'cancel' then (delete_after is null or undo is not null or (stage = 'failed' and handover.has_open_descendants(s.name, s.run)))
                    and (cancelling is null or exists (select from handover.follow_ups where name = s.name))
                else delete_after is null and cancelling is null and case op
                    when 'pause' then not paused
                    when 'resume' then paused and handover.state_of(stage, paused, quarantine, keeper) = s.state
                        and (command = 'pause' or quarantine is not null or keeper is null)
                end
            end as changes
        from unnest(names, runs, states) s (name, run, state) left join lateral (
            select run, kind, stage, paused, quarantine, keeper, delete_after, cancelling, command, undo
            from handover.tasks where name = s.name for no key update skip locked
        ) t on true
    ) judged;
    if unversioned is not null then
        perform handover.resume_runs(unversioned);
    end if;
    if names is not null and op = 'retry' then
        perform handover.retry_runs(names);
    elsif names is not null then
        refused := handover.record_commands(op, names, null, retention, handover.checked_generation(seen));
    end if;
    changed := coalesce(cardinality(names), 0) + coalesce(cardinality(unversioned), 0) - refused;
    locked := locked + refused;
end $$;

create or replace function handover.count_stage(a_stage text, most bigint) returns jsonb language plpgsql stable as $$
declare
    is_queued boolean := a_stage in ('later', 'blocked', 'ready');
begin
    return (
        select case when sum(runs) > most then null else coalesce(jsonb_agg(c), '[]') end from (
            select kind, handover.is_attached(name) as is_attached, count(*) as runs, count(*) filter (where sleeps) as sleeping,
                count(*) filter (where is_queued and not sleeps and limit_key is not null and (
                    ((a_stage = 'blocked' or due_ms is null) and limit_max < handover.no_limit())
                    or limit_key in (select name from handover.controls where topic in ('paused_key', 'rate')))) as blocked,
                min(due_ms) filter (where not sleeps) as due_since_ms,
                count(*) filter (where a_stage = 'failed' and dismissed) as dismissed
            from (
                select name, kind, limit_key, limit_max, dismissed,
                    a_stage in ('later', 'started') and handover.is_sleeping(stage, paused, not_before, wake_at) as sleeps,
                    -- A run that waits for its undos has no such time.
                    case when wake_at = 'epoch' then null when is_queued then handover.due_ms(queued_ms, run, not_before)
                        when a_stage = 'started' then handover.unix_ms(wake_at) end as due_ms
                from handover.tasks where handover.listed_stage(stage, paused, quarantine, keeper) = a_stage limit most + 1
            ) t group by 1, 2
        ) c);
end $$;

create or replace function handover.delete_expired() returns void language plpgsql as $$
declare
    names text[] := array(
        select name from handover.tasks where delete_after <= now() order by delete_after limit 10000 for update skip locked);
    needed text[];
    delays interval[];
begin
    delete from handover.notices where made_at < now() - interval '10 minutes' and ctid = any (array(
        select ctid from handover.notices where made_at < now() - interval '10 minutes' limit 10000 for update skip locked));
    if names = '{}' then
        return;
    end if;
    select array_agg(child), array_agg(greatest(interval '1 minute', least(interval '1 day',
        (now() - to_timestamp(('x' || left(replace(parent.run::text, '-', ''), 12))::bit(48)::bigint / 1000)) / 4)))
    into needed, delays
    from unnest(names) child, handover.parent_of(child) family,
        lateral (select run, stage from handover.tasks where name = handover.parent_row(family) collate "C" limit 1) parent
    where handover.tag(parent.run) = family[3] and parent.stage not in ('finished', 'cancelled');
    for at in 1 .. coalesce(cardinality(needed), 0) loop
        update handover.tasks set delete_after = now() + delays[at] where name = needed[at];
    end loop;
    names := array(select unnest(names) except select unnest(needed));
    delete from handover.tasks where name = any (names);
    delete from handover.signals where name = any (names) and (is_consumed or name not in (select name from handover.signalled));
end $$;

create or replace function handover.drop_outdated_undo(entry tid) returns boolean language plpgsql as $$
declare
    key text;
begin
    delete from handover.undo_queue q
    where ctid = entry and (select t.run = q.run and t.wake_at = 'epoch' from handover.tasks t where t.name = q.name) is not true
    returning limit_key into key;
    if not found then
        return false;
    end if;
    perform handover.unblock_undos(key) where key is not null;
    return true;
end $$;

create or replace function handover.fence(name text, epoch bigint, session text) returns void
language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    at tid;
    task record;
begin
    -- A process that freezes inside this transaction must not keep the task from all other nodes.
    if current_setting('idle_in_transaction_session_timeout')::interval not between '1 ms' and '60 s' then
        perform set_config('idle_in_transaction_session_timeout', '60s', true);
    end if;
    if handover.is_serializable() then
        at := (handover.find_task(name)).at;
        select t.run, t.epoch, t.owner, t.stage into task from handover.tasks t where t.ctid = at for key share;
    else
        select t.run, t.epoch, t.owner, t.stage into task from handover.tasks t where t.name = fence.name for key share;
    end if;
    if task.epoch is distinct from epoch then
        -- A run that was set aside knows only its first name. '.' is the character after '-'.
        select t.name, t.run, t.epoch, t.owner, t.stage into task from handover.tasks t
        where t.name > fence.name || '.failed-' and t.name < fence.name || '.failed.' and t.epoch = fence.epoch for key share;
        name := coalesce(task.name, name);
    end if;
    if (task.epoch = epoch and task.owner = session and task.stage = 'started' and epoch >> 40 = handover.generation()) is not true then
        raise exception 'handover: this copy of % has lost the task, or the database has failed over', name
            using errcode = 'HO001';
    end if;
    insert into handover.fences (name, run) values (fence.name, task.run);
end $$;

create or replace function handover.finish(names text[], stages text[], outputs bytea[], errors text[], retentions interval[])
returns void language plpgsql as $$
declare
    has_freed boolean;
    awaited text[];
begin
    with ended as (
        update handover.tasks t
        set stage = e.stage, output = e.output, error = e.error, dismissed = false, keeper = null, held = false,
            state = case when e.stage = 'failed' then t.state
                when e.stage = 'cancelled' and t.state is not null then handover.remains(t.name, t.state) end,
            undo = case when e.stage = 'failed' then nullif(t.undo, 'done') end,
            delete_after = case when e.stage = 'failed' and t.undo <> 'done' then handover.never()
                when e.stage = 'cancelled' then clock_timestamp() + handover.retention_of(t.kind, e.retention)
                else clock_timestamp() + e.retention end,
            wake_at = null, quarantine = null, cancelling = null, command = null, ended_ms = handover.unix_ms(clock_timestamp())
        from unnest(names, stages, outputs, errors, retentions) e (name, stage, output, error, retention)
        where t.name = any (names) and t.name = e.name collate "C"
        returning t.name, t.limit_key, t.waiters
    ), freed as (
        insert into handover.freed (limit_key) select distinct limit_key from ended where limit_key is not null returning 1
    ), followed as (
        insert into handover.chores (what, name) select 'follow_up', name from handover.follow_ups where name = any (names)
    )
    select exists (select from freed), (select array_agg(name) from ended where waiters is not null) into has_freed, awaited;
    if awaited is not null then
        perform handover.tell_waiters(awaited);
    end if;
    if has_freed then
        perform handover.notify();
    end if;
end $$;

create or replace function handover.finish_cancelled_at(at tid, retention interval, is_fenced boolean) returns void language plpgsql as $$
declare
    t record;
begin
    select name, run, keeper, limit_key, waiters, paused and wake_at is null as is_kept into t from handover.tasks where ctid = at;
    update handover.tasks
    set stage = 'cancelled', output = null, error = null, keeper = null, held = false, state = handover.remains(name, state),
        delete_after = clock_timestamp() + handover.retention_of(kind, retention),
        wake_at = null, quarantine = null, cancelling = null, command = null,
        ended_ms = handover.unix_ms(clock_timestamp()), has_open_fence = is_fenced, undo = null,
        commands = case when undo is null then commands else handover.with_command(commands, 'cancel without undo') end
    where ctid = at;
    insert into handover.notices (keeper, name, run) select t.keeper, t.name, t.run where t.keeper is not null;
    if t.keeper is null and t.is_kept then
        insert into handover.notices (keeper, name, run) select session, t.name, t.run from handover.sessions;
    end if;
    insert into handover.notices (keeper, name, run) select handover.waiter(unnest(t.waiters)), t.name, t.run;
    insert into handover.freed (limit_key) select t.limit_key where t.limit_key is not null;
end $$;

create or replace function handover.first_name(name text, run uuid) returns text language sql immutable as $$
    select case when right(name, 16) = '.failed-' || handover.tag(run) then left(name, -16) else name end
$$;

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

create or replace function handover.has_cancelled_parent(a_name text) returns boolean language plpgsql stable set enable_seqscan = off as $$
declare
    family text[] := handover.parent_of(a_name);
begin
    if family is null or family[2] <> '~' then
        return false;
    end if;
    return exists (select from handover.tasks where name = handover.parent_row(family) and case when handover.tag(run) = family[3]
        then stage = 'cancelled' or cancelling is not null
        else handover.tag(previous_run) = family[3] and previous_stage = 'cancelled' end);
end $$;

create or replace function handover.has_children(a_name text, a_run uuid) returns boolean language plpgsql stable set enable_seqscan = off as $$
declare
    prefix text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run);
begin
    return (select min(name) from handover.tasks where name >= prefix || '/' and name < prefix || '0') is not null;
end $$;

create or replace function handover.has_open_descendants(a_name text, a_run uuid) returns boolean
language plpgsql stable set enable_seqscan = off as $$
declare
    low text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '/';
    high text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '0';
begin
    perform from handover.tasks
    where name >= low and name < high and substr(name, length(low)) !~ '[+][0-9a-f]{8}/' and (delete_after is null or undo is not null)
    order by name limit 1;
    return found;
end $$;

create or replace function handover.insert_run(
    run_ handover.follow_ups, a_keeper text, replaced uuid, is_follow_up boolean
) returns boolean language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    family text[] := handover.parent_of(run_.name);
    the_stage text := case when a_keeper is null then handover.waiting_stage(run_.not_before, run_.limit_key) else 'started' end;
    parent record;
    old_at tid;
    old_stage text;
    old_owner text;
    ancestors bigint := 0;
begin
    if family is not null then
        ancestors := cardinality(regexp_split_to_array(substr(run_.name, 2), '[~+][0-9a-f]{8}/')) - 1;
        -- The lock orders this child before or after a cancellation of its parent.
        select run, stage, priority, cancelling, previous_run, previous_stage into parent
        from handover.tasks where name = family[1] for key share;
        if handover.tag(parent.run) is distinct from family[3] then
            select run, stage, priority, cancelling, previous_run, previous_stage into parent
            from handover.tasks where name = handover.parent_row(family) for key share;
        end if;
        if handover.tag(parent.run) = family[3] then
            run_.priority := parent.priority;
        end if;
        if family[2] = '~' and (case when handover.tag(parent.run) = family[3]
            then parent.stage = 'cancelled' or parent.cancelling is not null
            else handover.tag(parent.previous_run) = family[3] and parent.previous_stage = 'cancelled' end) then
            the_stage := 'cancelled';
        end if;
    end if;
    if replaced is not null then
        old_at := (handover.find_task(run_.name)).at;
        delete from handover.tasks where ctid = old_at and run = replaced and delete_after is not null
        returning stage, owner into old_stage, old_owner;
        if found and handover.is_serializable() then
            -- A poll deletes the signals of a run that is gone.
            insert into handover.signalled (name, run) values (run_.name, replaced);
        elsif found then
            -- The poll that reports the other signals deletes them.
            delete from handover.signals where name = run_.name and run = replaced and (is_consumed or is_reported);
        end if;
    end if;
    insert into handover.tasks (
        name, run, kind, args, args_json, is_large, nodes, keeper, stage, priority, not_before, limit_key, limit_max,
        previous_run, previous_stage, previous_owner, delete_after, ended_ms, number
    ) overriding system value values (
        run_.name, run_.run, run_.kind, run_.args, run_.args_json, handover.exceeds(run_.args, run_.args_json, 4096),
        coalesce(run_.nodes, ''), case when the_stage = 'started' then a_keeper end, the_stage, coalesce(run_.priority, 0),
        run_.not_before, run_.limit_key, run_.limit_max, replaced, old_stage, case when is_follow_up then old_owner end,
        case when the_stage = 'cancelled' then clock_timestamp() + interval '1 hour' end,
        case when the_stage = 'cancelled' then handover.unix_ms(clock_timestamp()) end,
        nextval('handover.tasks_number_seq') - (ancestors << 48)
    ) on conflict (name) do nothing;
    if not found then
        return false;
    end if;
    if the_stage = 'blocked' then
        insert into handover.freed (limit_key) values (run_.limit_key);
    end if;
    return true;
end $$;

create or replace function handover.next_undos(room integer, kinds text[], rooms integer[], paused_kinds text[])
returns table (at bigint, entry tid, key text) language plpgsql as $$
begin
    return query
    select k.at, c.ctid, c.limit_key collate "default" from unnest(kinds, rooms) with ordinality k (kind, free, at), lateral (
        (select ctid, limit_key, priority, number from handover.undo_queue q
            where not is_blocked and q.kind = k.kind order by priority desc, number limit least(k.free, room))
        union all
        (select null, limit_key, priority, number from handover.tasks t
            where stage = 'ready' and t.kind = k.kind and k.kind <> all (paused_kinds) order by priority desc, number limit least(k.free, room))
        order by priority desc, number limit least(k.free, room)
    ) c order by c.priority desc, c.number limit room;
end $$;

create or replace function handover.note_lifetimes(evicted text[]) returns void language plpgsql as $$
begin
    update handover.tasks t
    set lived_ms = greatest(lived_ms, (
        select greatest(0, handover.unix_ms(beat_at) - handover.unix_ms(t.awake_at)) from handover.sessions where session = t.keeper))
    where name = any (array(
        select name from handover.tasks
        where stage = 'started' and wake_at is null and keeper = any (evicted) and held and deaths > 0 and awake_at is not null and not is_waiting
        for no key update skip locked));
end $$;

create or replace function handover.note_retentions(kinds text[], seconds float8[]) returns void language plpgsql as $$
begin
    -- A missing standby must not delay the start of a node.
    perform set_config('synchronous_commit', 'local', true);
    insert into handover.retentions as known (kind, retention)
    select kind, time_ * interval '1 second' from unnest(kinds, seconds) noted (kind, time_) order by kind
    on conflict (kind) do update set retention = excluded.retention where known.retention <> excluded.retention;
end $$;

create or replace function handover.parent_row(family text[]) returns text language plpgsql stable strict set enable_seqscan = off as $$
begin
    perform from handover.tasks where name = family[1] collate "C"
        and (handover.tag(run) = family[3] or (handover.tag(previous_run) = family[3] and previous_stage = 'cancelled'));
    if found then
        return family[1];
    end if;
    return handover.aside_name(family[1], family[3]);
end $$;

create or replace function handover.poll_3(
    me text, beats boolean, evict text[], again boolean, room integer, kinds text[], rooms integer[],
    priorities integer[], floors bigint[], version integer, seen bigint, claims integer[], a_revision text
) returns table (
    what text, text_ text, number_ bigint, run_ uuid, kind_ text, args_ bytea, json_ text, nodes_ bytea, priority_ integer, retried_ boolean,
    key_ text, waited_ms_ bigint, epoch_ bigint
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    generation bigint;
    generation_ms bigint;
    durability text := current_setting('synchronous_commit');
    has_claimed boolean;
    has_blocked_keys boolean;
    names text[] := '{}';
    had_room boolean := room > 0;
    resumed record;
    resumed_count integer;
    paused_kinds text[];
    undos record;
    taken record;
    promoted integer;
    has_chores boolean;
    has_notices boolean;
    is_command boolean;
    commanded text[];
    has_signals boolean;
    has_ends boolean;
    first_later timestamptz;
    has_more boolean := false;
    next_ms bigint := handover.until_skipped_work();
    entries bigint;
begin
    -- Only a claim has to outlast a crash.
    perform set_config('synchronous_commit', 'off', true);
    generation := handover.checked_generation(seen);
    what := 'generation';
    number_ := generation;
    return next;
    -- One statement finds the usual case, in which there is none of this to do.
    select (select min(id) from handover.chores) is not null, exists (select from handover.notices where keeper = me),
        (select min(id) from handover.signalled) is not null, m.controls_version, m.generation_ms,
        array(select name from handover.controls where topic = 'paused_kind'),
        exists (select from handover.notices where keeper = handover.waiter(me))
    into has_chores, has_notices, has_signals, number_, generation_ms, paused_kinds, has_ends from handover.meta m;
    what := 'controls';
    return next;
    if has_chores then
        has_more := handover.do_chores();
    end if;
    if beats then
        what := 'beat';
        for text_, number_ in select * from handover.beat(me, version) loop
            return next;
        end loop;
        perform handover.note_kinds(me, kinds, rooms), handover.delete_expired();
    end if;
    if evict <> '{}' then
        perform handover.note_lifetimes(evict);
        delete from handover.sessions
        where session in (select session from handover.sessions where session = any (evict) for update skip locked);
        update handover.tasks set keeper = null, held = false where name = any (array(
            select name from handover.tasks where stage = 'started' and wake_at is null and keeper = any (evict)
            for no key update skip locked));
        -- Nodes without a link to the session have no other way to learn that its runs are free.
        perform handover.notify() where found;
    end if;
    if again or beats then
        perform handover.release_unheld(me, generation, again);
    end if;
    if again then
        what := 'claim';
        for text_, run_, epoch_ in
            select name, run, epoch from handover.tasks
            where claims is not null and stage = 'started' and wake_at is null and keeper = me and held and lease = 0 and state is null
        loop
            return next;
        end loop;
    end if;
    -- A chore may have left a notice.
    if has_notices or has_chores then
        what := 'cancelled';
        for text_, run_, is_command in
            delete from handover.notices n where keeper = me and ctid = any (array(
                select ctid from handover.notices where keeper = me for update skip locked))
            returning name, run, n.is_command
        loop
            if is_command then
                commanded := commanded || text_;
            else
                return next;
            end if;
        end loop;
        -- An older node reads no commands, but stops a run that has ended.
        if version < 3 and commanded is not null then
            perform handover.obey_cancellations(null, array(
                select name from handover.tasks where name = any (commanded) and command = 'cancel' and undo is null for update skip locked));
            -- The next poll tries the locked rows again.
            insert into handover.notices (keeper, name, run, is_command)
            select me, name, run, true from handover.tasks where name = any (commanded) and command = 'cancel' and keeper = me
                and undo is null;
        end if;
    end if;
    if has_ends or has_chores then
        what := 'ended';
        for text_ in select handover.fetch_ends(me) loop
            return next;
        end loop;
    end if;
    if has_signals then
        for what, text_, number_, kind_ in select * from handover.deliver_signals_3(me, kinds) loop
            if what = 'next' then
                next_ms := least(next_ms, number_);
            else
                return next;
            end if;
        end loop;
    end if;

    what := 'woken';
    if version > 1 and 0 = any (rooms) then
        -- Sleepers wait for a slot on a full node, because its tasks may never end. 64 is MAX_WOKEN.
        for text_ in
            select c.name from unnest(kinds, rooms) k (kind, free), lateral (
                select name from handover.tasks t
                where wake_at > 'epoch' and wake_at <= now() and k.kind <> all (paused_kinds) and t.kind = k.kind
                    and (version > 2 or undo is null)
                order by wake_at limit 64 for no key update skip locked
            ) c where k.free = 0
        loop
            names := names || text_;
            return next;
        end loop;
    end if;
    if room > 0 then
        -- Runs whose nodes are gone come first, and then the sleepers that are due.
        for resumed in
            select c.name, c.wake_at, k.at from unnest(kinds, rooms) with ordinality k (kind, free, at), lateral (
                select * from (
                    select name, wake_at from handover.tasks t
                    where stage = 'started' and wake_at is null and keeper is null and t.kind = k.kind and (version > 1 or not is_large)
                        and (version > 2 or undo is null)
                    limit least(k.free, room) for no key update skip locked
                ) orphans
                union all
                select * from (
                    select name, wake_at from handover.tasks t
                    where wake_at > 'epoch' and wake_at <= now() and k.kind <> all (paused_kinds) and t.kind = k.kind
                        and (version > 1 or not is_large) and (version > 2 or undo is null)
                    order by wake_at limit least(k.free, room) for no key update skip locked
                ) sleepers
                limit least(k.free, room)
            ) c order by c.wake_at nulls first limit room
        loop
            names := names || resumed.name::text;
            rooms[resumed.at] := rooms[resumed.at] - 1;
            room := room - 1;
            if resumed.wake_at is not null then
                text_ := resumed.name;
                return next;
            end if;
        end loop;
    end if;
    resumed_count := cardinality(names);
    if names <> '{}' then
        what := 'abandoned';
        for text_, key_ in
            update handover.tasks set keeper = me, wake_at = null where name = any (names)
            returning name, case when was_claimed_by_poll and lease = 0 and state is null then owner end
        loop
            if key_ <> me then
                return next;
            end if;
        end loop;
    end if;
    if had_room or version > 1 then
        select least(next_ms, ceil(date_part('epoch', min(first.wake_at) - clock_timestamp()) * 1000)),
            (select min(not_before) from handover.tasks where stage = 'later')
        into next_ms, first_later
        from unnest(kinds) k, lateral (
            select wake_at from handover.tasks where kind = k and wake_at > now() order by wake_at limit 1) first
        where k <> all (paused_kinds);
    end if;
    if had_room then
        if first_later <= now() then
            with due as (
                update handover.tasks set stage = handover.waiting_stage(null, limit_key) where name = any (array(
                    select name from handover.tasks where stage = 'later' and not_before <= now() order by not_before limit 2000
                    for no key update skip locked))
                returning limit_key
            ), freed as (
                insert into handover.freed (limit_key) select distinct limit_key from due where limit_key is not null
            )
            select count(*) into promoted from due;
            first_later := (select min(not_before) from handover.tasks where stage = 'later');
        end if;
        -- A run that is overdue and was not promoted is locked by a transaction, which may stay open for long.
        next_ms := least(next_ms, case when promoted < 2000 and first_later <= now() then 1000
            else ceil(date_part('epoch', first_later - clock_timestamp()) * 1000) end);
    end if;
    if room > 0 or beats then
        has_blocked_keys := handover.unblock();
        has_more := has_more or has_blocked_keys is true;
    end if;
    if version > 2 and (select min(kind) from handover.undo_queue where not is_blocked) is not null then
        undos := handover.take_undos(me, beats, kinds, paused_kinds, room, rooms);
        -- A poll that has the lock of the limits claims nothing.
        select undos.room, undos.rooms, names || undos.names, least(next_ms, undos.next_ms), case when undos.names is null then claims end
        into room, rooms, names, next_ms, claims;
        resumed_count := cardinality(names);
        what := 'woken';
        for text_ in select unnest(undos.names) loop
            return next;
        end loop;
    end if;
    if room > 0 then
        for at in 1 .. cardinality(kinds) loop
            if kinds[at] = any (paused_kinds) then
                rooms[at] := 0;
            end if;
        end loop;
        entries := pg_stat_get_xact_tuples_returned('handover.tasks_ready'::regclass)
            - pg_stat_get_xact_tuples_fetched('handover.tasks_ready'::regclass);
        taken := handover.take_3(me, room, kinds, rooms, version > 1, priorities, floors,
            case when has_blocked_keys is null then claims end, a_revision, generation, generation_ms);
        has_claimed := taken.has_claimed;
        names := names || taken.names;
        has_more := has_more or taken.has_more;
        next_ms := least(next_ms, ((select min(unblock_us) from handover.start_turns) - handover.now_us()) / 1000 + 1);
        what := 'skipped';
        number_ := pg_stat_get_xact_tuples_returned('handover.tasks_ready'::regclass)
            - pg_stat_get_xact_tuples_fetched('handover.tasks_ready'::regclass) - entries;
        return next;
    end if;
    if has_more or next_ms is not null then
        what := 'next';
        number_ := case when has_more then 0 else greatest(0, next_ms) end;
        return next;
    end if;
    if version > 2 then
        if commanded is not null or resumed_count > 0 or again then
            for what, text_, number_, run_ in select * from handover.commands_for(me, commanded, names[:resumed_count], again) loop
                return next;
            end loop;
        end if;
        what := 'clock';
        number_ := handover.now_us();
        return next;
    end if;
    if has_claimed then
        -- An epoch that a crash of the server took back would be given twice.
        perform set_config('synchronous_commit', case when durability = 'off' then 'local' else durability end, true);
    end if;
    return query
    select r.tag, t.name collate "default", case when t.owner is null or (n.at > resumed_count and t.held) then t.number end, r.run, t.kind collate "default",
        case when r.has_args then t.args end, case when r.has_args then t.args_json::text end, t.nodes, t.priority, t.retried,
        t.limit_key collate "default",
        case when n.at > resumed_count then greatest(0, handover.unix_ms(clock_timestamp()) - handover.due_ms(t.queued_ms, t.run, t.not_before)) end,
        case when n.at > resumed_count and t.held and has_claimed then t.epoch end
    from unnest(names) with ordinality n (name, at),
        lateral (select * from handover.tasks t where t.name = n.name collate "C" limit 1) t,
        lateral (values ('run', t.run, not t.is_large), ('replaced', case when n.at > resumed_count then t.previous_run end, false)) r (tag, run, has_args)
    where r.run is not null
    order by n.at;
end $$;

create or replace function handover.promote(a_name text) returns boolean language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    next handover.follow_ups;
    keeps_failure boolean;
begin
    -- An end that has not committed may have missed the follow-up, so it must be waited for.
    select ctid as at, run, stage, delete_after is not null as has_ended, undo into t
    from handover.tasks where name = a_name for no key update skip locked;
    if not found and exists (select from handover.tasks where name = a_name) then
        return false;
    elsif not t.has_ended then
        return true;
    end if;
    select * into next from handover.follow_ups where name = a_name for update skip locked;
    if not found then
        return not exists (select from handover.follow_ups where name = a_name);
    end if;
    keeps_failure := t.stage = 'failed'
        and exists (select from handover.signals where name = a_name and run = handover.any_run() and not is_consumed);
    if t.undo is not null then
        perform handover.set_aside(a_name) where keeps_failure;
        -- The failed run is undone first. Its end leaves another chore.
        perform handover.request_undo(array[t.at], interval '7 days');
        return true;
    end if;
    begin
        perform handover.set_aside(a_name) where keeps_failure;
        next.run := coalesce(handover.run_after(t.run, next.run), next.run);
        delete from handover.follow_ups where name = a_name and handover.insert_run(next, null, t.run, true);
        return found;
    exception when lock_not_available then
        return false;
    end;
end $$;

create or replace function handover.queue_undos(rows_ tid[]) returns void language plpgsql as $$
begin
    with waiting as (
        select name, run, kind, limit_key, case when stage = 'started' then handover.no_limit() else limit_max end as limit_max,
            priority, number, not retried as is_sleeper, limit_key is not null as is_blocked
        from handover.tasks where ctid = any (rows_) and (wake_at = 'epoch') is true
    ), queued as (
        insert into handover.undo_queue select * from waiting
    )
    insert into handover.freed (limit_key) select distinct limit_key from waiting where is_blocked;
end $$;

create or replace function handover.rated_starts(a_key text, out starts bigint, out turn_us bigint, out interval_us bigint)
language plpgsql as $$
declare
    late_us bigint;
begin
    select c.interval_us into interval_us from handover.controls c where topic = 'rate' and name = a_key;
    if interval_us is not null then
        turn_us := coalesce((select last_us from handover.start_turns where key = a_key), 0) + interval_us;
        late_us := handover.now_us() - turn_us;
        if late_us >= 100000 then
            turn_us := turn_us + late_us;
            late_us := 0;
        end if;
        starts := case when late_us < 0 then 0 else 1 + late_us / interval_us end;
    end if;
end $$;

create or replace function handover.report_of(
    report jsonb, epoch bigint, stage text, wake_at timestamptz, paused boolean, quarantine text, keeper text, command text
) returns jsonb language sql immutable as $$
    select case when (report->>'epoch')::bigint = epoch and stage = 'started' and wake_at is null and quarantine is null
        and case when report->>'parked' is null then keeper is not null and not paused else command is distinct from 'pause' end
    then report end
$$;

create or replace function handover.report_runs(me text, names text[], runs uuid[], reports text[]) returns setof text
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    r record;
begin
    perform set_config('synchronous_commit', 'off', true);
    for r in
        select n.name, n.report::jsonb, t.held from unnest(names, runs, reports) n (name, run, report)
            cross join lateral (select from handover.tasks where name = n.name and run = n.run and me in (owner, keeper) limit 1) own
            left join lateral (
                select held from handover.tasks where name = n.name and run = n.run and me in (owner, keeper) for no key update skip locked
            ) t on true
    loop
        if r.held is null or (r.held and r.report->>'parked' is not null) then
            return next r.name;
        else
            update handover.tasks set report = r.report || jsonb_build_object('epoch', epoch) where name = r.name;
        end if;
    end loop;
end $$;

create or replace function handover.request_undo(rows_ tid[], retention interval) returns void language plpgsql as $$
begin
    with commanded as (
        update handover.tasks
        set cancelling = retention, command = 'cancel', command_version = handover.next_version(command_version, 'cancel'),
            commands = handover.with_command(commands, 'cancel'),
            wake_at = case when stage <> 'started' or wake_at is not null then timestamptz 'epoch' end,
            retried = retried or stage = 'failed', lease = case when stage <> 'failed' then lease end,
            stage = case when limit_key is not null and (stage <> 'started' or wake_at = handover.never()) then 'later' else 'started' end,
            not_before = null, paused = false, quarantine = null, deaths = 0, error = null, delete_after = null, ended_ms = null
        where ctid = any (rows_) and command is distinct from 'cancel' returning ctid as at, keeper, name, run
    ), noticed as (
        insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null
    )
    select array_agg(at) into rows_ from commanded;
    perform handover.queue_undos(rows_);
    perform pg_notify('handover', '');
end $$;

create or replace function handover.retention_of(a_kind text, otherwise interval) returns interval language plpgsql stable as $$
begin
    return coalesce((select retention from handover.retentions where kind = a_kind collate "C"), otherwise);
end $$;

create or replace function handover.retry_runs(names text[]) returns void language plpgsql as $$
begin
    with queued as (
        update handover.tasks
        set stage = handover.waiting_stage(null, limit_key), not_before = null, error = null, delete_after = null,
            command_version = handover.next_version(command_version, 'resume'),
            commands = handover.with_command(commands, 'retry'),
            retried = true, lease = null, paused = false, deaths = 0, queued_ms = default, ended_ms = null
        -- An older node does not refuse a run that was set aside before its undos.
        where name = any (names) and (error like '% (undone for the next run)' and name <> handover.first_name(name, run)) is not true
        returning limit_key
    )
    insert into handover.freed (limit_key) select distinct limit_key from queued where limit_key is not null;
    perform handover.notify();
end $$;

create or replace function handover.retry_undo(a_name text) returns void language plpgsql as $$
begin
    with commanded as (
        update handover.tasks
        set command = 'cancel', command_version = handover.next_version(command_version, 'cancel') + 1,
            commands = handover.with_command(commands, 'resume'), paused = false, quarantine = null, deaths = 0
        where name = a_name returning keeper, name, run
    )
    insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null;
    perform handover.notify();
end $$;

create or replace function handover.set_aside(a_name text) returns void language plpgsql as $$
declare
    t handover.tasks;
begin
    select * into t from handover.tasks where name = a_name and stage = 'failed' and not dismissed for no key update;
    if not found then
        return;
    elsif t.undo is not null then
        t.undo := null;
        t.error := replace(t.error, ' (the run''s steps are not undone)', '') || ' (undone for the next run)';
        t.delete_after := clock_timestamp() + handover.retention_of(t.kind, interval '7 days');
    end if;
    t.state := handover.whole_state(a_name, t.state);
    t.name := handover.aside_name(a_name, handover.tag(t.run));
    t.waiters := null;
    t.previous_run := null;
    t.previous_stage := null;
    t.previous_owner := null;
    insert into handover.tasks overriding system value select (t).* on conflict (name) do nothing;
end $$;

create or replace function handover.set_undos_blocked(a_key text, a_kind text, a_max integer, entries integer, blocks boolean)
returns integer language plpgsql as $$
begin
    update handover.undo_queue set is_blocked = blocks where is_blocked is distinct from blocks and ctid = any (array(
        select ctid from handover.undo_queue where limit_key = a_key and kind = a_kind and limit_max = a_max
        order by priority desc, number limit entries));
    get diagnostics entries = row_count;
    return entries;
end $$;

create or replace function handover.spare_undos(me text, a_kind text, open_kinds text[]) returns setof tid language plpgsql as $$
declare
    highest integer;
    kept bigint;
begin
    if not exists (select from handover.undo_queue where not is_blocked and kind = a_kind) then
        return;
    end if;
    select max(first.priority) into highest from unnest(open_kinds) k, lateral (
        select priority from handover.tasks where stage = 'ready' and kind = k order by priority desc limit 1) first;
    select count(*) into kept from (
        select from handover.tasks
        where stage = 'started' and wake_at is null and keeper = me and kind = a_kind and cancelling is not null and undo is not null
            and (held or undo = 'pending') and not handover.has_children(name, run)
        limit 4) undoing;
    return query
    select ctid from handover.undo_queue
    where not is_blocked and kind = a_kind and is_sleeper and priority >= coalesce(highest, -2147483648)
    order by priority desc, number limit 4 - kept;
end $$;

create or replace function handover.stop_descendants(a_name text, a_run uuid, retention interval, most integer) returns void language plpgsql as $$
declare
    low text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '/';
    high text collate "C" := handover.first_name(a_name, a_run) || '~' || handover.tag(a_run) || '0';
    names text[];
begin
    names := array(
        select name from handover.tasks
        where name >= low and name < high and delete_after is null and substr(name, length(low)) !~ '[+][0-9a-f]{8}/'
            and held and cancelling is null
        order by name limit most for no key update skip locked);
    perform handover.drop_follow_ups(names);
    with commanded as (
        update handover.tasks
        set cancelling = retention, command = 'cancel', command_version = handover.next_version(command_version, 'cancel'), paused = false,
            commands = handover.with_command(commands, 'cancel')
        where name = any (names) returning keeper, name, run
    )
    insert into handover.notices (keeper, name, run, is_command) select keeper, name, run, true from commanded where keeper is not null;
    perform handover.notify() where found;
end $$;

create or replace function handover.take_turn(a_key text) returns boolean language plpgsql as $$
declare
    allowed record := handover.allowed_starts(a_key);
begin
    if allowed.starts > 0 then
        perform handover.use_turn(a_key, allowed.turn_us, allowed.interval_us);
    end if;
    return allowed.starts > 0;
end $$;

create or replace function handover.take_undos(
    me text, beats boolean, kinds text[], paused_kinds text[], inout room integer, inout rooms integer[],
    out names text[], out next_ms bigint
) language plpgsql as $$
declare
    full_kinds text[] := array(select kinds[at] from unnest(array_positions(rooms, 0)) at);
    open_kinds text[] := array(select unnest(kinds) except select unnest(paused_kinds));
    next record;
    q handover.undo_queue;
    keys_ahead text[];
    allowed integer;
    refills text[];
    repeats boolean;
begin
    if not beats and not exists (select from handover.undo_queue where not is_blocked and kind = any (kinds)) then
        return;
    end if;
    perform handover.lock_limits();
    names := '{}';
    -- No node may have an entry's kind any more.
    perform handover.drop_outdated_undo(entry) from unnest(array(
        select ctid from handover.undo_queue where beats and not is_blocked limit 100)) entry;
    for pass in 1 .. 20 loop
        repeats := false;
        keys_ahead := '{}';
        for next in
            select * from handover.next_undos(room, kinds, rooms, paused_kinds)
            union all
            select null, entry, null from unnest(full_kinds) k, handover.spare_undos(me, k, open_kinds) entry
        loop
            if next.entry is null then
                keys_ahead := keys_ahead || next.key;
                continue;
            elsif handover.drop_outdated_undo(next.entry) then
                repeats := true;
                continue;
            end if;
            select * into q from handover.undo_queue where ctid = next.entry;
            -- Its line has been blocked meanwhile.
            continue when not found;
            if q.limit_key is not null then
                allowed := handover.allowed_undos(q.limit_key, q.kind, q.limit_max);
                if allowed = 0 then
                    update handover.undo_queue set is_blocked = true where ctid = next.entry;
                    perform handover.set_undos_blocked(q.limit_key, q.kind, q.limit_max, 256, true);
                    repeats := true;
                end if;
                continue when allowed <= cardinality(array_positions(keys_ahead, q.limit_key::text collate "default"));
            end if;
            update handover.tasks set stage = 'started', keeper = me, wake_at = null where ctid = (
                select ctid from handover.tasks where name = q.name and (run = q.run and wake_at = 'epoch') is true for no key update skip locked);
            continue when not found;
            delete from handover.undo_queue where ctid = next.entry;
            names := names || q.name::text;
            if q.limit_key is not null then
                perform handover.use_turn(q.limit_key, turn_us, interval_us) from handover.rated_starts(q.limit_key) where starts > 0;
                refills := refills || q.limit_key::text;
            end if;
            if next.at is not null then
                rooms[next.at] := rooms[next.at] - 1;
                room := room - 1;
            end if;
        end loop;
        exit when not repeats;
    end loop;
    perform handover.unblock_undos(key) from (select distinct unnest(refills)) keys (key);
    -- A run that was ahead may not use its slot, and a full node does not poll when an undo ends.
    next_ms := case when repeats then 0 when keys_ahead <> '{}' or names <> '{}' then 100 end;
end $$;

create or replace function handover.unblock() returns boolean language plpgsql as $$
<<this>>
declare
    key text collate "C";
    keys text[];
    first_id bigint;
    now_us bigint := handover.now_us();
    has_turns boolean;
    has_undos boolean;
    allowed record;
    marks integer;
    left_over text[];
    started bigint;
    the_kind text collate "C";
    the_max integer;
    held_us bigint;
    most integer;
    wanted text[];
    budget integer := 3000;
    unblocked integer;
begin
    select (select min(id) from handover.freed), (select min(unblock_us) from handover.start_turns) <= now_us into first_id, has_turns;
    if first_id is null and has_turns is not true then
        return null;
    end if;
    perform handover.lock_limits();
    with taken as (
        delete from handover.freed
        where id between first_id and (select max(id) from (select id from handover.freed where id >= first_id order by id limit 200000) batch)
        returning id, limit_key
    )
    select array_agg(limit_key order by first), sum(count) into keys, marks
    from (select limit_key, min(id) as first, count(*) from taken group by 1) by_key;
    delete from handover.start_turns s
    where s.key = any (keys) and not exists (select from handover.controls where topic = 'rate' and name = s.key);
    if has_turns then
        with due as (update handover.start_turns s set unblock_us = null where unblock_us <= now_us returning s.key)
        select array_agg(split_part(due.key, chr(10), 1)) || keys into keys from due;
    end if;
    has_undos := (select min(limit_key) from handover.undo_queue) is not null;
    foreach key in array coalesce(keys, '{}') loop
        if budget <= 0 then
            left_over := left_over || key::text;
            continue;
        end if;
        budget := budget - 1;
        allowed := handover.allowed_starts(key);
        if has_undos then
            budget := budget - handover.unblock_undos(key);
        end if;
        if allowed.starts = 0 then
            -- The rate may have changed since the last start.
            update handover.start_turns s set unblock_us = allowed.turn_us
            where s.key = this.key and unblock_us is distinct from allowed.turn_us;
            continue;
        end if;
        started := null;
        the_kind := '';
        the_max := 0;
        -- Each kind and limit has its own line: no node may have room for one kind, and a lower
        -- limit may still be full.
        loop
            select kind, limit_max into the_kind, the_max from handover.tasks
            where stage in ('blocked', 'ready') and limit_key = key and (kind, limit_max) > (the_kind, the_max)
            order by kind, limit_max limit 1;
            exit when not found;
            held_us := handover.held_back_until(the_kind, key);
            continue when held_us > now_us;
            -- The line may soon be held back again. handover.take refills only lines with a high limit.
            most := case when held_us > now_us - 10000000 and the_max > 500 then 100 else 500 end;
            if the_max < handover.no_limit() then
                started := coalesce(started, handover.started_with(key));
                continue when started >= the_max;
            end if;
            wanted := array(
                select name from (
                    select name, stage from handover.tasks
                    where stage in ('blocked', 'ready') and limit_key = key and kind = the_kind and limit_max = the_max
                    order by priority desc, number limit least(the_max - started, allowed.starts, most)
                ) head where stage = 'blocked');
            continue when wanted = '{}';
            update handover.tasks set stage = 'ready' where name = any (array(
                select name from (
                    select name, stage from handover.tasks where name = any (wanted) limit 500 for no key update skip locked
                ) locked where stage = 'blocked'));
            get diagnostics unblocked = row_count;
            budget := budget - unblocked;
            -- A transaction that has locked a row may still roll back.
            if unblocked < cardinality(wanted) then
                left_over := left_over || key::text;
            end if;
        end loop;
    end loop;
    insert into handover.freed (limit_key) select unnest(left_over);
    return budget <= 0 or coalesce(marks, 0) = 200000;
end $$;

create or replace function handover.unblock_undos(a_key text) returns integer language plpgsql as $$
declare
    the_kind text collate "C" := '';
    the_max integer := 0;
    unblocked integer := 0;
begin
    loop
        select kind, limit_max into the_kind, the_max from handover.undo_queue
        where limit_key = a_key and (kind, limit_max) > (the_kind, the_max) order by kind, limit_max limit 1;
        exit when not found;
        unblocked := unblocked + handover.set_undos_blocked(a_key, the_kind, the_max, handover.allowed_undos(a_key, the_kind, the_max), false);
    end loop;
    return unblocked;
end $$;

create or replace function handover.use_turn(a_key text, turn_us bigint, interval_us bigint) returns void language plpgsql as $$
begin
    -- A high rate starts several runs every 20 ms, instead of causing a poll for each.
    insert into handover.start_turns values (a_key, turn_us, turn_us + greatest(interval_us, 20000))
    on conflict (key) do update set last_us = excluded.last_us, unblock_us = excluded.unblock_us;
end $$;

-- Rights to the added functions, for databases in which PUBLIC may not execute them. A role that can
-- run a node gets all. Whoever may execute one function or write to handover.tasks gets those that other
-- functions call. They confer nothing beyond the role's rights to the tables.
do $$
declare
    tasks constant regclass := 'handover.tasks';
    right_ record;
begin
    for right_ in
        with added (name, is_called) as (values
            ('handover.allowed_undos', true),
            ('handover.aside_name', true),
            ('handover.drop_outdated_undo', true),
            ('handover.first_name', true),
            ('handover.has_open_descendants', true),
            ('handover.next_undos', true),
            ('handover.note_lifetimes', true),
            ('handover.note_retentions', false),
            ('handover.parent_row', true),
            ('handover.queue_undos', true),
            ('handover.rated_starts', true),
            ('handover.report_of', false),
            ('handover.report_runs', false),
            ('handover.retention_of', true),
            ('handover.set_aside', true),
            ('handover.set_undos_blocked', true),
            ('handover.spare_undos', true),
            ('handover.take_undos', true),
            ('handover.unblock_undos', true),
            ('handover.use_turn', true)
        ), held (grantee, runs_nodes) as (
            select grantee, proname ~ '^poll_[0-9]+$' from pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            where pronamespace = (select relnamespace from pg_class where oid = tasks)
            union all
            select grantee, false from pg_class, aclexplode(relacl) where oid = tasks and privilege_type in ('INSERT', 'UPDATE')
        )
        select distinct name, case when grantee = 0 then 'public' else grantee::regrole::text end as role
        from added, held where (is_called or runs_nodes) and not has_function_privilege('public', name::regproc::oid, 'execute')
    loop
        execute format('grant execute on function %s to %s', right_.name, right_.role);
    end loop;
end $$;
-- END GENERATED FUNCTIONS

---------------------------------------------------------------------------------------------------
-- The queue of undos

do $$
declare
    tasks constant regclass := 'handover.tasks';
    right_ record;
begin
    perform handover.queue_undos(array(select ctid from handover.tasks t where t.kind = k.kind collate "C" and wake_at = 'epoch'))
    from (select distinct kind from handover.task_groups('{started, paused, quarantined}')) k;
    for right_ in
        select case when grantee = 0 then 'public' else grantee::regrole::text end as role, needs from (
            select grantee, privilege_type from pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner))) where oid = tasks
            union
            select grantee, 'columns ' || privilege_type from pg_attribute, aclexplode(attacl) where attrelid = tasks and attname = 'stage'
        ) held join (values
            -- Backups, cancellations and polls.
            ('SELECT', 'select on handover.undo_queue'),
            ('UPDATE', 'insert on handover.undo_queue'),
            ('columns UPDATE', 'insert on handover.undo_queue'),
            ('columns UPDATE', 'update (not_before) on handover.tasks'),
            ('DELETE', 'select, update, delete on handover.undo_queue')
        ) needed (privilege_type, needs) using (privilege_type)
    loop
        execute format('grant %s to %s', right_.needs, right_.role);
    end loop;
end $$;

---------------------------------------------------------------------------------------------------
-- Rights. A role that could make a call with an earlier version can still make it.

do $$
declare
    tasks constant regclass := 'handover.tasks';
    added constant text := (select string_agg(quote_ident(attname), ', ') from pg_attribute where attrelid = tasks and not attisdropped
        -- A report can contain an error, and only nodes use it.
        and attname <> 'report' and attnum > (select attnum from pg_attribute where attrelid = tasks and attname = 'was_claimed_by_poll'));
    right_ record;
begin
    for right_ in
        with held (grantee, privilege, object) as (
            select grantee, privilege_type, relname from pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
            where oid in (tasks, 'handover.sessions'::regclass)
            union
            select grantee, privilege_type, 'columns' from pg_attribute, aclexplode(attacl) where attrelid = tasks and attname = 'undo'
        )
        select case when grantee = 0 then 'public' else grantee::regrole::text end as role, needs
        from held join (values
            -- Backups and cancellations.
            ('SELECT', 'tasks', 'select on handover.retentions'),
            ('UPDATE', 'tasks', 'select on handover.retentions'),
            ('UPDATE', 'columns', 'select on handover.retentions'),
            -- Nodes.
            ('INSERT', 'sessions', 'select, insert, update, delete on handover.retentions'),
            -- Roles with rights to single columns.
            ('SELECT', 'columns', 'select (' || added || ') on handover.tasks'),
            ('INSERT', 'columns', 'insert (' || added || ') on handover.tasks'),
            ('UPDATE', 'columns', 'update (' || added || ') on handover.tasks')
        ) needed (privilege, object, needs) using (privilege, object)
        where needs is not null
    loop
        execute format('grant %s to %s', right_.needs, right_.role);
    end loop;
end $$;

---------------------------------------------------------------------------------------------------
-- The version

insert into handover.meta default values on conflict (only_row) do update set version = 4;
