-- Rates and limits of concurrency. The rates follow `Pacer` in handover-core, whose tolerance is 100 ms.

create or replace function handover.now_us() returns bigint language sql as $$
    select (date_part('epoch', clock_timestamp()) * 1000000)::bigint
$$;

-- Reserves turns for the calls with each key, unless the key's first turn is over a second away.
create or replace function handover.reserve_many(keys text[], intervals_us bigint[], wanted bigint[])
returns table (at bigint, delay_us bigint, turns bigint)
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    has_new_keys boolean;
    now_us bigint;
begin
    perform set_config('synchronous_commit', 'off', true);
    -- This locks the existing rows too. All nodes lock them in the same order.
    insert into handover.call_turns select key, 0, now() from unnest(keys) key order by key collate "C"
    on conflict (key) do update set last_us = 0 where false;
    has_new_keys := found;
    now_us := handover.now_us();
    return query
    with asked as (
        select a.*, greatest(0, (select last_us from handover.call_turns where key = a.key) + interval_us - now_us) as delay
        from unnest(keys, intervals_us, wanted) with ordinality a (key, interval_us, count, number)
    ), reserved as (
        insert into handover.call_turns
        select key, turn_us, to_timestamp(((turn_us + interval_us) / 60000000 + 2) * 60)
        -- Three hundred years at most, so that nothing overflows.
        from asked, lateral (select now_us + delay + least((count - 1)::numeric * interval_us, 1e16)::bigint) last (turn_us)
        where delay <= 1000000
        on conflict (key) do update set last_us = excluded.last_us, delete_after = excluded.delete_after
    )
    select number, case when delay > 1000000 then delay - 500000 else delay end, case when delay > 1000000 then 0 else count end
    from asked order by number;
    -- New keys delete old ones. A poll would keep their locks for too long.
    if has_new_keys then
        delete from handover.call_turns where key = any (array(
            select key from handover.call_turns where delete_after < now() order by delete_after
            limit 20 + 2 * cardinality(keys) for update skip locked));
    end if;
end $$;

-- The number of runs that a key's rate allows to start now, or null for any number.
-- With a rate, `turn_us` is the turn of the next start.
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

-- The same under the key's pause. A paused key has a `turn_us` only if that is still to come, for its undos.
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

create or replace function handover.use_turn(a_key text, turn_us bigint, interval_us bigint) returns void language plpgsql as $$
begin
    -- A high rate starts several runs every 20 ms, instead of causing a poll for each.
    insert into handover.start_turns values (a_key, turn_us, turn_us + greatest(interval_us, 20000))
    on conflict (key) do update set last_us = excluded.last_us, unblock_us = excluded.unblock_us;
end $$;

-- Uses a key's turn. Returns false if no run may start, and null if the key has no pause or rate.
create or replace function handover.take_turn(a_key text) returns boolean language plpgsql as $$
declare
    allowed record := handover.allowed_starts(a_key);
begin
    if allowed.starts > 0 then
        perform handover.use_turn(a_key, allowed.turn_us, allowed.interval_us);
    end if;
    return allowed.starts > 0;
end $$;

-- Keeps the waiting runs of each kind and key from starting for a while. The end of that time is a
-- row of start_turns, whose key is the limit key, a line feed and the kind.
create or replace function handover.hold_back(kinds text[], keys text[], seconds float8[]) returns void
language plpgsql set lock_timeout = '2s' set jit = off as $$
declare
    now_us bigint := handover.now_us();
begin
    perform set_config('synchronous_commit', 'off', true), handover.lock_limits();
    insert into handover.start_turns as s
    select h.key || chr(10) || h.kind, max(until_us), max(until_us)
    from unnest(kinds, keys, seconds) h (kind, key, delay_s), lateral (select now_us + (delay_s * 1000000)::bigint) u (until_us) group by 1
    on conflict (key) do update set last_us = excluded.last_us, unblock_us = excluded.unblock_us where s.last_us < excluded.last_us;
    delete from handover.start_turns where unblock_us is null and last_us < now_us - 60000000 and strpos(key, chr(10)) > 0;
end $$;

-- The Unix microsecond until which a kind and key are held back, or were recently. Otherwise 0.
create or replace function handover.held_back_until(a_kind text, a_key text) returns bigint language plpgsql as $$
begin
    return coalesce((select last_us from handover.start_turns where key = a_key || chr(10) || a_kind), 0);
end $$;

-- Limits are exact because polls take turns in starting, blocking and unblocking limited runs.
create or replace function handover.lock_limits() returns void language sql as $$
    select pg_advisory_xact_lock(1751215716, 2)
$$;

create or replace function handover.started_with(key text) returns bigint language plpgsql as $$
begin
    return (select count(*) from handover.tasks where stage = 'started' and limit_key = key and wake_at is distinct from handover.never());
end $$;

create or replace function handover.is_full(key text, limit_max integer) returns boolean language sql as $$
    select case when limit_max < handover.no_limit() then limit_max <= handover.started_with(key) else false end
$$;

-- Makes blocked runs ready, for the keys in handover.freed and those whose turn has come. Only the
-- runs that could start now become ready, and only the first 500 of a line, so that a pause of the
-- key has few runs to block again. Returns whether more keys wait, or null if there was no key, and
-- so no need for the lock of the limits.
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

-- Blocks the ready runs, among the first of a kind, whose key allows no start. Returns their number.
create or replace function handover.block(a_kind text) returns integer language plpgsql as $$
declare
    blocked integer;
begin
    update handover.tasks set stage = 'blocked' where name = any (array(
        with head as materialized (
            select name, limit_key, limit_max from handover.tasks where stage = 'ready' and kind = a_kind
            order by priority desc, number limit 1000
        ), counts as materialized (
            select limit_key, case when (handover.allowed_starts(limit_key)).starts = 0
                    or handover.held_back_until(a_kind, limit_key) > handover.now_us() then handover.no_limit()
                when lowest < handover.no_limit() then handover.started_with(limit_key) end as started
            from (select limit_key, min(limit_max) as lowest from head where limit_key is not null group by 1) keys
        )
        select locked.name from head join counts using (limit_key), lateral (
            select name, stage from handover.tasks where name = head.name and head.limit_max <= counts.started
            limit 1 for no key update skip locked
        ) locked where locked.stage = 'ready'));
    get diagnostics blocked = row_count;
    return blocked;
end $$;
