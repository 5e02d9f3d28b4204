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
    into unread from handover.signals where name = a_name and run = a_run and not is_consumed;
    if tally > unread.tally then
        perform handover.add_to_tally(a_name, (unread.tally - tally)::integer, most);
    end if;
    return unread.count >= 1000 or unread.bytes > most;
end $$;

-- Returns 'stored', 'repeated', 'ended' or 'full'.
create or replace function handover.store_signal(a_name text, a_run uuid, a_stage text, a_id bigint, a_signal text, a_value bytea, a_json jsonb, a_trace text)
returns text language plpgsql set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    the_size integer := coalesce(octet_length(a_value), octet_length(a_json::text));
    refusal text := case when a_stage in ('finished', 'cancelled') then 'ended' when handover.is_inbox_full(a_name, a_run, the_size) then 'full' end;
begin
    -- A serializable transaction learns of a repeat from the insert.
    if refusal is not null or not handover.is_serializable() then
        if exists (select from handover.signals where name = a_name and run = a_run and id = a_id) then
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
    perform handover.require_version_2('signals');
    return (select handover.store_signal(a_name, run, stage, a_id, a_signal, a_value, a_json, handover.trace(a_trace))
        from handover.find_task(a_name) where run is not null);
end $$;

create or replace function handover.has_signal(a_name text, a_run uuid, awaited text[]) returns boolean language plpgsql as $$
begin
    return awaited is not null and exists (
        select from handover.signals where name = a_name and run = a_run and not is_consumed and signal = any (awaited));
end $$;

-- Wakes the sleepers that have their signal. Returns the signalled runs that `me` keeps, and the
-- milliseconds until the rest is worth another poll. `kinds` are those that this poll can start.
create or replace function handover.deliver_signals(me text, kinds text[], out names text[], out next_ms bigint) language plpgsql as $$
declare
    s handover.signalled;
    t record;
    delivered bigint[];
begin
    for s in
        select * from handover.signalled it where coalesce((select keeper from handover.tasks where name = it.name), me) = me
        order by id limit 500 for update skip locked
    loop
        -- The lock orders this signal before or after the run's sleep.
        select run, kind, keeper, paused, wake_at, awaits into t from handover.tasks where name = s.name for no key update skip locked;
        if not found and exists (select from handover.tasks where name = s.name) then
            next_ms := least(next_ms, 1 + date_part('epoch', clock_timestamp() - s.made_at) * 250);
            continue;
        elsif t.run is distinct from s.run then
            -- The row was deleted before the sender committed.
            delete from handover.signals where name = s.name and run = s.run;
        elsif t.keeper <> me then
            continue;
        elsif t.keeper = me then
            names := array_remove(names, s.name::text) || s.name::text;
        elsif t.wake_at > now() and not t.paused and handover.has_signal(s.name, s.run, t.awaits) then
            update handover.tasks set wake_at = now() where name = s.name;
            perform handover.notify() where t.kind <> all (kinds);
        end if;
        delivered := delivered || s.id;
    end loop;
    delete from handover.signalled where id = any (delivered);
    if cardinality(delivered) >= 250 then
        next_ms := 0;
    end if;
end $$;

-- Serves 'signal' and 'consume'.
create or replace function handover.change_inbox(r handover.request, a_value bytea) returns handover.reply language plpgsql set lock_timeout = '1ms' as $$
declare
    t record;
    outcome text;
begin
    select kind, stage, output into t from handover.tasks where name = r.name and run = r.run;
    if not found then
        outcome := 'other';
    elsif r.op = 'signal' then
        outcome := handover.store_signal(r.name, r.run, t.stage, (r.more->>'id')::bigint, r.more->>'signal', a_value, null, r.more->>'trace');
    else
        update handover.signals set is_consumed = true, value = null, value_json = null, trace = null, number = default
        where name = r.name and run = r.run and id = any (handover.texts(r.more)::bigint[]) and not is_consumed;
        delete from handover.signals where name = r.name and run = r.run and id = any (array(
            select id from handover.signals where name = r.name and run = r.run and is_consumed order by number desc offset 1000));
    end if;
    return case when outcome = 'ended' then (r.at, t.stage, null, null, null, null, null, t.output)::handover.reply
        when outcome in ('other', 'full') then (r.at, outcome, null, null, null, null, null, null)::handover.reply
        else (r.at, 'run', null, t.kind, r.run, null, null, null)::handover.reply end;
exception when lock_not_available then
    -- An open transaction has sent the same key.
    return (r.at, 'busy', null, null, null, null, null, null)::handover.reply;
end $$;
