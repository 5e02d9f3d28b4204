-- Notifications, which tell nodes to poll.

-- Wakes the nodes, at most once in 20 ms: transactions that notify commit one at a time. A poll
-- that follows a notification makes its node poll again, and so finds the work of skipped ones.
-- Triggers call this in a user's transaction, whose role may have no right to change the sequence.
create or replace function handover.notify() returns void language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
    now_ms bigint := date_part('epoch', clock_timestamp()) * 1000;
    latest bigint := coalesce(pg_sequence_last_value('handover.notified'), 0);
begin
    if now_ms - latest / 2 not between -20 and 19 then
        perform setval('handover.notified', now_ms * 2), pg_notify('handover', '');
    elsif latest % 2 = 0 then
        perform setval('handover.notified', latest + 1);
    end if;
end $$;

-- The milliseconds until a poll may find work whose notification was skipped, or null.
create or replace function handover.until_skipped_work() returns bigint language plpgsql as $$
declare
    latest bigint := coalesce(pg_sequence_last_value('handover.notified'), 0);
    age bigint := date_part('epoch', clock_timestamp()) * 1000 - latest / 2;
begin
    return case
        when age between 0 and 20 and latest % 2 = 0 then 21 - age
        when age between 0 and 20 then 5
        -- The transaction that skipped may still be waiting for its disk.
        when age between 0 and 500 and latest % 2 = 1 then age - 15
    end;
end $$;

create or replace function handover.notify_at_commit() returns trigger language plpgsql as $$
begin
    if tg_table_name = 'tasks' then
        if new.stage = 'started' then
            return null;
        end if;
    end if;
    -- During a burst, handover.notify has nothing to do, and its change of role is costly.
    if (pg_sequence_last_value('handover.notified') % 2 = 1
        and handover.unix_ms(clock_timestamp()) - pg_sequence_last_value('handover.notified') / 2 between 0 and 18) is not true then
        perform handover.notify();
    end if;
    return null;
end $$;
