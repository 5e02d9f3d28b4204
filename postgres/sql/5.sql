-- Version 5 of the schema. Nodes that know version 4 keep working. Apply this file in one transaction.
-- Nothing here reads or locks handover.tasks.

do $$
declare
    patience text := current_setting('lock_timeout');
    -- A statement that waits behind an attempt for longer could be aborted as part of a deadlock.
    longest_ms integer := greatest(1, date_part('epoch', current_setting('deadlock_timeout')::interval) * 700);
begin
    perform set_config(name, '0', true) from pg_settings where name = 'transaction_timeout';
    perform pg_advisory_xact_lock(1751215716, 1);
    if (select version from handover.meta) <> 4 then
        raise exception 'handover: the schema is not at version 4' using errcode = 'duplicate_object';
    elsif not pg_has_role((select relowner from pg_class where oid = 'handover.tasks'::regclass), 'usage') then
        raise exception 'handover: the role % does not own the schema''s tables, and cannot migrate them: apply the output of `handover-schema --version 5` as their owner',
            current_user using errcode = 'object_not_in_prerequisite_state';
    end if;
    -- Every poll queues behind a request for this lock, so each attempt is short.
    for attempt in 1 .. 14 loop
        begin
            perform set_config('lock_timeout', least(attempt * 50, longest_ms)::text, true);
            lock table handover.meta in access exclusive mode;
            perform set_config('lock_timeout', patience, true);
            return;
        exception when lock_not_available or deadlock_detected then
            perform pg_sleep(1);
        end;
    end loop;
    raise exception 'handover: the migration to version 5 cannot lock handover.meta, which the server processes % use: end their transactions, and try again',
        (select array_agg(distinct pid) from pg_locks where granted and pid <> pg_backend_pid() and relation = 'handover.meta'::regclass
            and database = (select oid from pg_database where datname = current_database()))
        using errcode = 'lock_not_available';
end $$;

---------------------------------------------------------------------------------------------------
-- Functions

-- Neither a node that knows version 4 nor a documented function calls these.
drop function handover.counts;
drop function handover.deliver_signals;
drop function handover.end_1;
drop function handover.make_1;
drop function handover.poll_1;
drop function handover.poll_2;
drop function handover.reserve;
drop function handover.take;
drop function handover.take_1;
drop function handover.write_1;
drop function handover.write_one_1;

-- BEGIN GENERATED FUNCTIONS
create or replace function handover.beat(me text, version integer) returns table (session_ text, beat_ bigint) language plpgsql as $$
declare
    s record;
    low text collate "C" := '';
begin
    insert into handover.sessions as own (session, beat, beat_at) values (me, 1, now())
    on conflict (session) do update set beat = own.beat + 1, beat_at = now();
    -- Keepers without a heartbeat are searched between the sessions. That skips the sessions' own
    -- index entries, which pile up while an old snapshot prevents vacuum.
    for s in select session, beat from handover.sessions union all select null, null order by 1 loop
        loop
            if s.session is null then
                select min(keeper) into session_ from handover.tasks where stage = 'started' and wake_at is null and keeper > low;
            else
                select min(keeper) into session_ from handover.tasks
                where stage = 'started' and wake_at is null and keeper > low and keeper < s.session;
            end if;
            exit when session_ is null;
            low := session_;
            beat_ := 0;
            return next;
        end loop;
        exit when s.session is null;
        low := s.session;
        session_ := s.session;
        beat_ := s.beat;
        return next;
    end loop;
end $$;

create or replace function handover.change_inbox(r handover.request, a_value bytea) returns handover.reply language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    outcome text;
begin
    if r.op = 'signal' and r.more ? 'kind' then
        t := handover.forward_signal(handover.requested_run(r, decode(r.more->>'args', 'base64'), null), true,
            (r.more->>'id')::bigint, r.more->>'signal', a_value, null, r.more->>'trace');
        return (r.at, case when t.outcome = 'full' then 'full' else 'run' end, null, t.the_kind, r.run, null, null, null)::handover.reply;
    end if;
    select kind, stage, output, owner, lease into t from handover.tasks where name = r.name and run = r.run;
    if not found then
        outcome := 'other';
    elsif r.op = 'signal' then
        outcome := handover.store_signal(r.name, r.run, t.stage, (r.more->>'id')::bigint, r.more->>'signal', a_value, null, r.more->>'trace');
    elsif r.lease is null then
        perform handover.consume_signals(r.name, r.run, handover.texts(r.more)::bigint[]);
    elsif (t.owner, t.lease) = (r.more->>'by', r.lease) then
        update handover.signals set read_by = t.owner || '/' || t.lease
        where name = r.name and run in (r.run, handover.any_run()) and id = any (handover.texts(r.more->'ids')::bigint[]) and not is_consumed;
    end if;
    return case when outcome = 'ended' then (r.at, t.stage, null, null, null, null, null, t.output)::handover.reply
        when outcome in ('other', 'full') then (r.at, outcome, null, null, null, null, null, null)::handover.reply
        else (r.at, 'run', null, t.kind, r.run, null, null, null)::handover.reply end;
exception when lock_not_available then
    -- An open transaction has sent the same key.
    return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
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
    with kept as (
        update handover.tasks set delete_after = now() + interval '7 days'
        where name = any (names) and stage = 'failed' and not dismissed and handover.keeps_failures(kind) returning name
    )
    select array(select unnest(names) except select name from kept) into names;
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

create or replace function handover.deliver_signals_3(me text, kinds text[]) returns table (what text, name_ text, number_ bigint, kind_ text)
language plpgsql as $$
declare
    s handover.signalled;
    t record;
    is_locked boolean;
    unread integer;
    told text[] := '{}';
    settled text[] := '{}';
    delivered bigint[];
    next_ms bigint;
begin
    for s in
        select * from handover.signalled it where coalesce((select keeper from handover.tasks where name = it.name), me) = me
        order by id limit 500 for update skip locked
    loop
        -- The lock orders this signal before or after the run's sleep, and its end.
        select run, kind, keeper, paused, wake_at, awaits, delete_after into t from handover.tasks where name = s.name for no key update skip locked;
        is_locked := not found and exists (select from handover.tasks where name = s.name);
        unread := 0;
        if not is_locked and (t.run is distinct from s.run or t.delete_after is not null) and s.run || s.name <> all (settled) then
            unread := handover.settle_signals(s.name, s.run);
            settled := case when unread is null then settled else settled || (s.run || s.name) end;
        end if;
        if is_locked or unread is null then
            next_ms := least(next_ms, 1 + date_part('epoch', clock_timestamp() - s.made_at) * 250);
            continue;
        elsif unread > 0 then
            return query values ('unread', s.name::text collate "default", unread::bigint, coalesce(s.ended_kind, t.kind) collate "default");
        end if;
        if s.ended_kind is not null then
            -- No signal has arrived.
        elsif t.keeper <> me then
            continue;
        elsif t.keeper = me then
            what := 'signalled';
        elsif (t.wake_at > now() and t.wake_at <> handover.never() and not t.paused) is not true then
            -- The run fetches its signals when it next comes to a node.
        elsif handover.has_signal(s.name, t.run, t.awaits) then
            update handover.tasks set wake_at = now() where name = s.name;
            perform handover.notify() where t.kind <> all (kinds);
        elsif t.kind = any (kinds) then
            what := 'unawaited';
        elsif s.made_at > clock_timestamp() - interval '2 seconds' then
            -- Only a node with the kind can tell whether its build waits for the signal.
            continue;
        end if;
        if what is not null and s.name <> all (told) then
            told := told || s.name::text;
            name_ := s.name;
            return next;
        end if;
        what := null;
        delivered := delivered || s.id;
    end loop;
    delete from handover.signalled where id = any (delivered);
    return query values ('next', null, case when cardinality(delivered) >= 250 then 0 else next_ms end, null);
end $$;

create or replace function handover.dismiss_runs(
    names text[], runs uuid[], ends bigint[], seen bigint, out changed integer, out locked integer
) language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    perform handover.begin_command(seen);
    select array_agg(f.name) filter (
            where t.run = f.run and t.stage = 'failed' and t.ended_ms is not distinct from f.ended_ms and not t.dismissed and t.undo is null),
        count(*) filter (where t.run is null and f.run = (select run from handover.tasks where name = f.name collate "C"))
    into names, locked
    from unnest(names, runs, ends) f (name, run, ended_ms) left join lateral (
        select run, stage, ended_ms, dismissed, undo from handover.tasks where name = f.name collate "C" for no key update skip locked
    ) t on true;
    update handover.tasks set dismissed = true,
        delete_after = case when handover.keeps_failures(kind) then greatest(delete_after, now() + interval '7 days') else delete_after end
    where name = any (names);
    get diagnostics changed = row_count;
end $$;

create or replace function handover.enqueue_2(
    a_name text, a_run uuid, a_kind text, a_args bytea, a_json jsonb, a_priority integer, a_not_before timestamptz,
    a_key text, a_max integer, again boolean, follows boolean, a_trace text, out the_run uuid, out the_kind text
) language plpgsql as $$
declare
    trace text := handover.trace(a_trace);
    made record;
begin
    if handover.exceeds(a_args, a_json, 1048576) then
        raise exception 'handover: args take 1048576 bytes at most, as text and encoded: put the data into a table, and pass its key'
            using errcode = 'invalid_parameter_value';
    end if;
    made := handover.create_run(
        (a_name, a_run, a_kind, a_args, a_json, handover.traced_nodes(trace), a_priority, a_not_before, a_key, a_max),
        null, again, follows);
    the_run := made.the_run;
    the_kind := made.the_kind;
end $$;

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

create or replace function handover.has_signal(a_name text, a_run uuid, awaited text[]) returns boolean language plpgsql as $$
begin
    return exists (select from handover.signals
        where name = a_name and run in (a_run, handover.any_run()) and not is_consumed and signal = any (awaited));
end $$;

create or replace function handover.keeps_failures(a_kind text) returns boolean language plpgsql stable as $$
begin
    return not exists (select from handover.retentions
        where kind = a_kind collate "C" and retention <> interval '7 days' and retention < interval '3650 days');
end $$;

create or replace function handover.older_session() returns text language sql as $$
    select null::text
$$;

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
        -- A node without a ledger reads no commands, but stops a run that has ended.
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

create or replace function handover.require_version_2(feature text) returns void language plpgsql as $$
begin
end $$;

create or replace function handover.retry_runs(names text[]) returns void language plpgsql as $$
begin
    with queued as (
        update handover.tasks
        set stage = handover.waiting_stage(null, limit_key), not_before = null, error = null, delete_after = null,
            command_version = handover.next_version(command_version, 'resume'),
            commands = handover.with_command(commands, 'retry'),
            retried = true, lease = null, paused = false, deaths = 0, queued_ms = default, ended_ms = null
        -- A run that was set aside before its undos cannot continue, because they have undone its work.
        where name = any (names) and (error like '% (undone for the next run)' and name <> handover.first_name(name, run)) is not true
        returning limit_key
    )
    insert into handover.freed (limit_key) select distinct limit_key from queued where limit_key is not null;
    perform handover.notify();
end $$;

create or replace function handover.signal_2(a_name text, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text)
returns text language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    return (select handover.store_signal(a_name, run, stage, a_id, a_signal, a_value, a_json, handover.trace(a_trace))
        from handover.find_task(a_name) where run is not null);
end $$;

create or replace function handover.store_delta(a_name text, delta jsonb, literals bytea) returns bytea language plpgsql as $$
declare
    the_starts bigint[] := (delta->>'starts')::bigint[];
    the_sources bigint[] := (delta->>'sources')::bigint[];
    the_size integer := the_starts[cardinality(the_starts)];
    the_number integer := 0;
    the_pieces integer := cardinality(the_sources);
    the_weight bigint := octet_length(literals) + 32 * the_pieces + 128;
begin
    if not delta ? 'base' then
        delete from handover.deltas where name = a_name;
    else
        select number + 1, pieces + the_pieces, weight + the_weight into the_number, the_pieces, the_weight
        from (select number, id, pieces, weight from handover.deltas where name = a_name order by number desc limit 1) newest
        where id = (delta->>'base')::uuid;
        -- These bounds keep the rows' size and a reader's work in proportion to the checkpoint. Without
        -- the constant, a small checkpoint would be rewritten after every few deltas.
        if not found or the_weight > 3::bigint * the_size + 32768 or the_pieces > 65536 then
            return null;
        end if;
        the_sources := array(select source + (source >> 32) * (the_number::bigint << 32) from unnest(the_sources) source);
        select r.the_starts, r.the_sources into the_starts, the_sources
        from handover.resolve_pieces(a_name, the_number - 1, the_number & (the_number - 1), the_starts, the_sources) r;
        if the_starts is null then
            return null;
        end if;
    end if;
    insert into handover.deltas (name, number, id, size, pieces, weight, starts, sources, bytes)
    values (a_name, the_number, (delta->>'id')::uuid, the_size, the_pieces, the_weight, the_starts, the_sources, literals);
    return '';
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
            -- The line may soon be held back again. handover.take_3 refills only lines with a high limit.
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

create or replace function handover.versioned_command(generation bigint, r handover.request) returns text language plpgsql as $$
declare
    the_command text := case r.op when 'mark_paused' then 'pause' else r.op end;
    version bigint := r.more->>'version';
    t record;
begin
    select keeper, paused, quarantine, cancelling, command, command_version, undo into t from handover.tasks where name = r.name;
    if the_command = 'cancel' then
        if handover.record_commands(the_command, array[r.name], greatest(version, t.command_version), handover.retention(r.more), generation) > 0 then
            return 'busy';
        end if;
        return (select case when delete_after is null then 'run' else stage end from handover.tasks where name = r.name);
    elsif the_command = 'resume' and t.cancelling is not null and t.undo is not null then
        perform handover.retry_undo(r.name) where version > coalesce(t.command_version, 0);
    elsif t.cancelling is not null then
        return 'cancelled';
    elsif version > coalesce(t.command_version, 0) then
        perform handover.record_commands(the_command, array[r.name], version, null, generation);
    elsif the_command = 'pause' and t.paused and t.command is null and t.quarantine is null then
        -- The run was paused without a version.
        perform handover.record_commands(the_command, array[r.name], t.command_version, null, generation);
    elsif (the_command = 'pause') <> t.paused and t.keeper is not null then
        -- The cluster may be obeying this outdated command.
        insert into handover.notices (keeper, name, run, is_command) values (t.keeper, r.name, r.run, true);
        perform handover.notify();
    end if;
    return 'run';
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
            ('handover.keeps_failures', true)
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
-- The version

alter table handover.meta alter version set default 5, alter oldest set default 4;
insert into handover.meta default values on conflict (only_row) do update set version = 5, oldest = 4;
