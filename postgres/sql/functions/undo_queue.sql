-- Cancelled runs that wait for a node to undo their work. They obey limits, rates and priorities, but
-- no pause, so they have a line of their own: handover.undo_queue. An entry counts while the `wake_at`
-- of its run is the epoch. Polls change entries only under the lock of the limits.

-- Lines up the runs among these locked rows that wait for their undos. A run in the stage 'started'
-- still has its place under its limit.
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

-- The number of undos of one line that may begin now, up to 256.
create or replace function handover.allowed_undos(a_key text, a_kind text, a_max integer) returns integer language plpgsql as $$
begin
    if handover.held_back_until(a_kind, a_key) > handover.now_us() then
        return 0;
    end if;
    return greatest(0, least(256, (handover.rated_starts(a_key)).starts,
        case when a_max < handover.no_limit() then a_max - handover.started_with(a_key) end));
end $$;

-- Blocks or unblocks the first entries of one line. Returns the number that it has changed.
create or replace function handover.set_undos_blocked(a_key text, a_kind text, a_max integer, entries integer, blocks boolean)
returns integer language plpgsql as $$
begin
    update handover.undo_queue set is_blocked = blocks where is_blocked is distinct from blocks and ctid = any (array(
        select ctid from handover.undo_queue where limit_key = a_key and kind = a_kind and limit_max = a_max
        order by priority desc, number limit entries));
    get diagnostics entries = row_count;
    return entries;
end $$;

-- Does for a key's undos what handover.unblock does for its runs. Returns their number.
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

-- Deletes an entry whose run has ended or was claimed, and lets the next one move up.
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

-- The undos that are next for a node, among the ready runs that are ahead of them. Those have no `entry`.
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

-- The sleepers that a node takes for their undos although their kind has no free slot, because the
-- node's tasks may never end. It has four at a time, besides those that may wait for other runs or an operator.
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

-- Makes `me` the keeper of the runs whose undos are next, and leaves room for the ready runs that are
-- ahead of them. `names` is null if there was no need for the lock of the limits.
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
