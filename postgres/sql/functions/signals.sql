-- Signals. The limits are MAX_SIGNALS and MAX_INBOX_BYTES. Senders do not wait for each other, so
-- open transactions can exceed the limits together.

-- Whether a run's inbox lacks room for a signal of this size.
create or replace function handover.is_inbox_full(a_name text, a_run uuid, a_size integer) returns boolean language plpgsql as $$
declare
    most constant integer := 4 << 20;
    -- In a tally, 1000 signals of any size exceed `most`.
    least_size constant integer := 4195;
    tally integer;
    unread record;
begin
    if handover.is_serializable() then
        tally := handover.add_to_tally(a_name, greatest(a_size, least_size), most);
        if tally <= most then
            return false;
        end if;
    end if;
    select count(*), coalesce(sum(size), 0) + a_size as bytes, coalesce(sum(greatest(size, least_size)), 0) + greatest(a_size, least_size) as tally
    into unread from handover.signals where name = a_name and run in (a_run, handover.any_run()) and not is_consumed;
    if tally > unread.tally then
        perform handover.add_to_tally(a_name, (unread.tally - tally)::integer, most);
    end if;
    return unread.count >= 1000 or unread.bytes > most;
end $$;

-- Whether a full inbox still takes a signal, because no unread signal has its name: see Inbox::push.
create or replace function handover.has_reserve(a_name text, a_run uuid, a_signal text, a_size integer) returns boolean language plpgsql as $$
begin
    return (select count(*) < 1064 and coalesce(sum(size), 0) + a_size <= 5 << 20 and bool_or(signal = a_signal) is not true
        from handover.signals where name = a_name and run in (a_run, handover.any_run()) and not is_consumed);
end $$;

-- Returns 'stored', 'repeated', 'ended' or 'full'.
create or replace function handover.store_signal(a_name text, a_run uuid, a_stage text, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text)
returns text language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    the_size integer := coalesce(octet_length(a_value), octet_length(a_json::text));
    refusal text := case when a_stage in ('finished', 'cancelled') then 'ended'
        when not handover.is_inbox_full(a_name, a_run, the_size) then null
        when not handover.has_reserve(a_name, a_run, a_signal, the_size) then 'full' end;
begin
    -- A serializable transaction learns of a repeat from the insert.
    if refusal is not null or not handover.is_serializable() then
        if exists (select from handover.signals
            where name = a_name and run in (a_run, handover.any_run()) and id = a_id and a_run in (run, for_run)) then
            return 'repeated';
        elsif refusal is not null then
            return refusal;
        end if;
    end if;
    insert into handover.signals (name, run, id, signal, value, value_json, size, trace)
    values (a_name, a_run, a_id, a_signal, a_value, a_json, the_size, a_trace) on conflict do nothing;
    if not found then
        return 'repeated';
    end if;
    insert into handover.signalled (name, run) values (a_name, a_run);
    return 'stored';
end $$;

-- Stores a signal for a user's transaction. Returns null for an unknown task.
create or replace function handover.signal_2(a_name text, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text)
returns text language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
begin
    return (select handover.store_signal(a_name, run, stage, a_id, a_signal, a_value, a_json, handover.trace(a_trace))
        from handover.find_task(a_name) where run is not null);
end $$;

-- Whether a locked run has a signal that it waits for.
create or replace function handover.has_signal(a_name text, a_run uuid, awaited text[]) returns boolean language plpgsql as $$
begin
    return exists (select from handover.signals
        where name = a_name and run in (a_run, handover.any_run()) and not is_consumed and signal = any (awaited));
end $$;

-- Wakes the sleepers that have their signal, and settles the signals of ended runs. `kinds` are those
-- that this poll can start. The rows are those of handover.poll_3.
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

-- Marks signals as read by a run, and forgets the oldest keys.
create or replace function handover.consume_signals(a_name text, a_run uuid, ids bigint[]) returns void language plpgsql as $$
declare
    inboxes uuid[];
    inbox uuid;
begin
    with consumed as (
        update handover.signals
        set is_consumed = true, value = null, value_json = null, trace = null, number = default, next_args = null, next_json = null, for_run = a_run
        where name = a_name and run in (a_run, handover.any_run()) and id = any (ids) and not is_consumed returning run
    )
    select array_agg(distinct run) into inboxes from consumed;
    foreach inbox in array coalesce(inboxes, '{}') loop
        delete from handover.signals where name = a_name and run = inbox and id = any (array(
            select id from handover.signals where name = a_name and run = inbox and is_consumed order by number desc offset 1000));
    end loop;
end $$;

-- Serves 'signal', which is forwarded if it has a kind, and 'consume', which waits for the end if it has a lease.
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
