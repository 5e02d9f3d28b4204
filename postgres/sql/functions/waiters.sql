-- Tells nodes of the ends that their callers wait for. A run's column `waiters` lists their sessions.
-- Its end leaves a notice for each, and the session's next poll fetches that.

-- The value of notices.keeper under which a session gets the ends that it watches.
create or replace function handover.waiter(session text) returns text language sql immutable as $$
    select 'waiter ' || session
$$;

-- Makes `me` a waiter of each run or follow-up. The outcome is 'open', 'ended' or 'busy'.
create or replace function handover.watch(me text, names text[], runs uuid[]) returns table (at bigint, outcome text)
language plpgsql set lock_timeout = '2s' set plan_cache_mode = force_generic_plan set enable_seqscan = off set jit = off as $$
declare
    was_due boolean;
begin
    perform set_config('synchronous_commit', 'off', true);
    -- The lock orders the new waiter before or after the run's end.
    with watched as (
        update handover.tasks set waiters = array_append(case when cardinality(waiters) < 8 then waiters
            else array(select w from unnest(waiters) w where w = (select session from handover.sessions where session = w)) end, me)
        where name = any (array(
            select name from handover.tasks where name = any (names) and delete_after is null and (me = any (waiters)) is not true
            for no key update skip locked))
        returning stage = 'ready' or wake_at <= now() as is_due
    )
    select bool_or(is_due) into was_due from watched;
    -- A poll may have skipped the locked rows.
    perform handover.notify() where was_due;
    return query
    select q.number, case
        when case when t.run = q.run then t.delete_after is not null
            else q.run is distinct from (select run from handover.follow_ups where name = q.name) end then 'ended'
        when t.delete_after is null and me = any (t.waiters) then 'open'
        else 'busy' end
    from unnest(names, runs) with ordinality q (name, run, number)
        left join lateral (select run, delete_after, waiters from handover.tasks where name = q.name limit 1) t on true
    order by q.number;
end $$;

-- Leaves a notice for each waiter of these names.
create or replace function handover.tell_waiters(names text[]) returns void language plpgsql as $$
begin
    insert into handover.notices (keeper, name, run)
    select handover.waiter(unnest(waiters)), name, run from handover.tasks where name = any (names);
    if found then
        perform handover.notify();
    end if;
end $$;

-- Fetches the notices that a session has got as a waiter.
create or replace function handover.fetch_ends(me text) returns setof text language plpgsql as $$
begin
    return query
    delete from handover.notices where keeper = handover.waiter(me) and ctid = any (array(
        select ctid from handover.notices where keeper = handover.waiter(me) for update skip locked))
    returning name collate "default";
end $$;
