-- What nodes report about their troubled runs, for the nodes that cannot ask them. See `Store::report`.

-- A run's report, unless it is outdated. Each claim changes the epoch, so no other write has to clear it.
create or replace function handover.report_of(
    report jsonb, epoch bigint, stage text, wake_at timestamptz, paused boolean, quarantine text, keeper text, command text
) returns jsonb language sql immutable as $$
    select case when (report->>'epoch')::bigint = epoch and stage = 'started' and wake_at is null and quarantine is null
        and case when report->>'parked' is null then keeper is not null and not paused else command is distinct from 'pause' end
    then report end
$$;

-- Sets reports, or withdraws those that are null. Returns the names that have to be reported again.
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
